//! Checks that ARCHITECTURE.md and `docs/internals` match the code, and that no README uses syntax that only rustdoc
//! understands.

use std::path::Path;

use super::{EXTENSIONS, File, Tree, Violation, inline_code};

const PAGES_WITH_TESTS: [&str; 2] = ["ARCHITECTURE.md", "docs/internals/assumptions.md"];

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let mut violations = check_crate_list(tree, tree.require("ARCHITECTURE.md"));
    for file in tree.documents() {
        if file.path == "ARCHITECTURE.md" || file.path.starts_with("docs/internals/") {
            violations.extend(check_references(tree, file));
        } else if file.path.ends_with("README.md") {
            violations.extend(check_rustdoc_syntax(file));
        }
    }
    violations
}

fn is_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}

fn check_crate_list(tree: &Tree, document: &File) -> Vec<Violation> {
    let is_mentioned = |name: &str| document.text.split(|c| !is_word(c)).any(|word| word == name);
    let undocumented = tree.crates().filter(|(name, _)| !is_mentioned(name));
    undocumented.map(|(_, dir)| document.violation(1, format!("add a description of {dir}"))).collect()
}

/// Checks that the crates, files and tests that `document` mentions exist.
fn check_references(tree: &Tree, document: &File) -> Vec<Violation> {
    let mut violations = Vec::new();
    let tests = test_column(document);
    if tests.is_empty() && PAGES_WITH_TESTS.contains(&document.path.as_str()) {
        violations.push(
            document.violation(1, "found no tests to check; list them in a table column called \"Test\""),
        );
    }
    for (line, number) in document.text.lines().zip(1..) {
        for path in inline_code(line).filter(|word| is_path(word) && !has_path(tree, word)) {
            violations.push(document.violation(number, format!("there is no file or directory {path}")));
        }
        for word in inline_code(line).filter(|word| word.chars().all(is_word)) {
            let is_test = tests.contains(&word) || word.matches('_').count() > 3;
            let is_defined = |next: char| {
                let definition = format!("fn {word}{next}");
                tree.files.iter().any(|file| file.text.contains(&definition))
            };
            if is_test && !is_defined('(') && !is_defined('<') {
                violations.push(document.violation(number, format!("there is no test {word}")));
            }
            if word.starts_with("lock-") && !tree.has_crate(word) {
                violations.push(document.violation(number, format!("there is no crate {word}")));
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
    cells.flat_map(inline_code).collect()
}

/// Returns whether `word` looks like a path in the repository. An absolute one is a key on a server.
fn is_path(word: &str) -> bool {
    let has_extension = word.rsplit_once('.').is_some_and(|(_, extension)| EXTENSIONS.contains(&extension));
    (has_extension || word.ends_with('/'))
        && !word.starts_with('/')
        && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
}

/// Returns whether the path of any file or directory ends with the components in `suffix`.
fn has_path(tree: &Tree, suffix: &str) -> bool {
    tree.files.iter().flat_map(|file| Path::new(&file.path).ancestors()).any(|path| path.ends_with(suffix))
}

/// Reports rustdoc-only syntax, which the repository's web page would show literally.
fn check_rustdoc_syntax(file: &File) -> impl Iterator<Item = Violation> {
    file.lines().filter_map(|(number, language, line)| {
        let advice = match language {
            Some(language) if language.starts_with("rust") && (line == "#" || line.starts_with("# ")) => {
                "only rustdoc hides lines that start with `#`; write a complete example instead"
            }
            None if line.split("[`").skip(1).any(is_intra_doc_link) => {
                "this link only works in rustdoc; remove the brackets"
            }
            _ => return None,
        };
        Some(file.violation(number, advice))
    })
}

/// Returns whether a link points to a Rust item rather than a file or URL. `link` is the text after its opening.
fn is_intra_doc_link(link: &str) -> bool {
    let after = link.split_once("`]").map(|(_, after)| after);
    let target = after.and_then(|after| after.strip_prefix(['(', '['])?.split([')', ']']).next());
    !target.is_some_and(|target| target.contains(['/', '.', '#']))
}

#[cfg(test)]
mod tests {
    use super::super::tests::violations_in;

    #[test]
    fn stale_references_and_rustdoc_syntax_are_reported() {
        for (path, text, line) in [
            ("ARCHITECTURE.md", "lock-a-b, a-lab\n| Test |\n| `a_test_that_is_there` |\n", 1),
            ("ARCHITECTURE.md", "lock-a, a-lab\n| Check |\n| `a_test_that_is_there` |\n", 1),
            ("ARCHITECTURE.md", "lock-a, a-lab\n| Test |\n| `a_test` |\n", 3),
            ("ARCHITECTURE.md", "lock-a, a-lab\n`ib.rs`\n", 2),
            ("ARCHITECTURE.md", "lock-a, a-lab\n`gone/`\n", 2),
            ("ARCHITECTURE.md", "lock-a, a-lab\n`lock-b`\n", 2),
            ("ARCHITECTURE.md", "lock-a, a-lab\n`a_test_that_is_gone`\n", 2),
            ("docs/internals/assumptions.md", "| Check |\n| `a_test_that_is_there` |\n", 1),
            ("docs/internals/page.md", "`gone/`\n", 1),
            ("crates/lock-a/README.md", "see [`new`](Self::new) and [`b`](lib.rs)\n", 1),
            ("crates/lock-a/README.md", "```rust\n# fn main() {\n```\n", 2),
        ] {
            let found = violations_in(&[(path, text)]);
            assert!(found.contains(&format!("{path}:{line}")), "{text}: {found:?}");
        }
        let architecture =
            "lock-a, a-lab, `lib.rs`, `src/`\n| A | Test |\n| `lock_api` | `a_test_that_is_there` |\n";
        let page = "[`src/`](src/lib.rs), `c`\n```rust\n#[test]\n```\n";
        assert_eq!(
            violations_in(&[("ARCHITECTURE.md", architecture), ("crates/lock-a/README.md", page)]),
            [""; 0]
        );
    }
}
