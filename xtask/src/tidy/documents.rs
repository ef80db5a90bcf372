//! Rules for what people read first: the map names what is there, the README repeats no old figures, and no front page
//! has marks that only rustdoc understands.

use std::path::Path;

use super::{EXTENSIONS, File, Tree, Violation, code};

/// The page that has the measured figures.
const MEASURED: &str = "docs/performance.md";

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let mut violations = map(tree, tree.require("ARCHITECTURE.md"));
    violations.extend(figures(tree.require("README.md"), tree.require(MEASURED)));
    violations.extend(tree.documents().filter(|file| file.path.ends_with("README.md")).flat_map(marks));
    violations
}

/// Checks that the map lists every crate, and that the crates, files and tests that it mentions exist.
fn map(tree: &Tree, map: &File) -> Vec<Violation> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let is_named = |name: &str| map.text.split(|c| !is_word(c)).any(|word| word == name);
    let unnamed = tree.crates().filter(|(name, _)| !is_named(name));
    let mut violations: Vec<_> =
        unnamed.map(|(_, home)| map.violation(1, format!("add a description of {home}"))).collect();
    let tests = test_column(map);
    if tests.is_empty() {
        violations
            .push(map.violation(1, "found no tests to check; list them in a table column called \"Test\""));
    }
    for (line, number) in map.text.lines().zip(1..) {
        for path in code(line).filter(|word| is_path(word) && !has_path(tree, word)) {
            violations.push(map.violation(number, format!("there is no file or directory {path}")));
        }
        for word in code(line).filter(|word| word.chars().all(is_word)) {
            let is_test = tests.contains(&word) || word.matches('_').count() > 3;
            let is_defined = |next: char| {
                let definition = format!("fn {word}{next}");
                tree.files.iter().any(|file| file.text.contains(&definition))
            };
            if is_test && !is_defined('(') && !is_defined('<') {
                violations.push(map.violation(number, format!("there is no test {word}")));
            }
            if word.starts_with("lock-") && !tree.has_crate(word) {
                violations.push(map.violation(number, format!("there is no crate {word}")));
            }
        }
    }
    violations
}

/// Returns the code in all table columns that are called "Test".
fn test_column(document: &File) -> Vec<&str> {
    let mut column = None;
    let cells = document.text.lines().filter_map(|line| {
        let header = line.split('|').position(|cell| cell.trim() == "Test");
        column = column.or(header).filter(|_| line.starts_with('|'));
        line.split('|').nth(column?)
    });
    cells.flat_map(code).collect()
}

fn is_path(word: &str) -> bool {
    let has_extension = word.rsplit_once('.').is_some_and(|(_, extension)| EXTENSIONS.contains(&extension));
    (has_extension || word.ends_with('/'))
        && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
}

/// Returns whether the path of any file or directory ends with the components in `end`.
fn has_path(tree: &Tree, end: &str) -> bool {
    tree.files.iter().flat_map(|file| Path::new(&file.path).ancestors()).any(|path| path.ends_with(end))
}

/// Figures are kept on one page, and the README repeats some of them.
fn figures(readme: &File, measured: &File) -> Vec<Violation> {
    let is_figure = |word: &&str| {
        word.contains(',') && !word.ends_with(',') && word.chars().all(|c| c.is_ascii_digit() || c == ',')
    };
    let mut violations = Vec::new();
    let mut has_figures = false;
    for (line, number) in readme.text.lines().zip(1..).filter(|(line, _)| line.starts_with('|')) {
        for figure in line.split_whitespace().filter(is_figure) {
            has_figures = true;
            if !measured.text.split_whitespace().any(|known| known == figure) {
                violations.push(readme.violation(
                    number,
                    format!("{figure} does not appear in {MEASURED}; copy the current figure"),
                ));
            }
        }
    }
    if !has_figures {
        violations.push(readme.violation(1, "found no figures to check; write them in a table, like 4,165"));
    }
    violations
}

/// Marks of rustdoc, which the page of the repository shows as they are.
fn marks(file: &File) -> impl Iterator<Item = Violation> {
    file.lines().filter_map(|(number, language, line)| {
        let advice = match language {
            Some(language) if language.starts_with("rust") && (line == "#" || line.starts_with("# ")) => {
                "only rustdoc hides lines that start with `#`; write a complete example instead"
            }
            None if line.split("[`").skip(1).any(is_for_rustdoc) => {
                "this link only works in rustdoc; remove the brackets"
            }
            _ => return None,
        };
        Some(file.violation(number, advice))
    })
}

/// Whether what follows the opening of a link leads to an item, and not to a file or an address.
fn is_for_rustdoc(link: &str) -> bool {
    let target = link.split_once("`]").and_then(|(_, after)| after.strip_prefix('(')?.split(')').next());
    !target.is_some_and(|target| target.contains(['/', '.', '#']))
}

#[cfg(test)]
mod tests {
    use super::super::tests::places;

    #[test]
    fn what_is_not_true_any_more_is_reported() {
        for (path, text, line) in [
            ("ARCHITECTURE.md", "lock-a-b, a-lab\n| Test |\n| `a_test_that_is_there` |\n", 1),
            ("ARCHITECTURE.md", "lock-a, a-lab\n| Check |\n| `a_test_that_is_there` |\n", 1),
            ("ARCHITECTURE.md", "lock-a, a-lab\n| Test |\n| `a_test` |\n", 3),
            ("ARCHITECTURE.md", "lock-a, a-lab\n`ib.rs`\n", 2),
            ("ARCHITECTURE.md", "lock-a, a-lab\n`gone/`\n", 2),
            ("README.md", "# Locks\n| 4165 |\n", 1),
            ("ARCHITECTURE.md", "lock-a, a-lab\n`lock-b`\n", 2),
            ("ARCHITECTURE.md", "lock-a, a-lab\n`a_test_that_is_gone`\n", 2),
            ("README.md", "# Locks\n| a | 4,166 |\n", 2),
            ("crates/lock-a/README.md", "see [`new`](Self::new) and [`b`](lib.rs)\n", 1),
            ("crates/lock-a/README.md", "```rust\n# fn main() {\n```\n", 2),
        ] {
            let found = places(&[(path, text)]);
            assert!(found.contains(&format!("{path}:{line}")), "{text}: {found:?}");
        }
        let map = "lock-a, a-lab, `lib.rs`, `src/`\n| A | Test |\n| `lock_api` | `a_test_that_is_there` |\n";
        let page = "[`src/`](src/lib.rs), `c`\n```rust\n#[test]\n```\n";
        assert_eq!(places(&[("ARCHITECTURE.md", map), ("crates/lock-a/README.md", page)]), [""; 0]);
    }
}
