//! Checks that a translation has the same headings, commands and tables as its original, in the same order.

use std::collections::BTreeSet;

use super::{File, Tree, Violation, inline_code};

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    for translation in tree.documents() {
        let Some(name) = translation.path.strip_suffix(".zh-CN.md") else { continue };
        match tree.find(&format!("{name}.md")) {
            Some(original) => violations.extend(difference(original, translation)),
            None => violations.push(translation.violation(1, "this translation has no English original")),
        }
    }
    violations
}

/// Reports only the first difference, because it shifts everything that follows.
fn difference(original: &File, translation: &File) -> Option<Violation> {
    let end = |file: &File| (file.text.lines().count().max(1), "no more".to_owned());
    let parts = |file| outline(file).chain(std::iter::repeat(end(file)));
    let max_len = outline(original).count().max(outline(translation).count());
    let mut pairs = parts(original).zip(parts(translation)).take(max_len);
    let ((line, expected), (translated_line, found)) =
        pairs.find(|((_, expected), (_, found))| expected != found)?;
    let advice = format!("the translation has {found} where {}:{line} has {expected}", original.path);
    Some(translation.violation(translated_line, advice))
}

/// Returns the elements that must be the same in every language, each with its line number.
fn outline(file: &File) -> impl Iterator<Item = (usize, String)> {
    file.lines().filter_map(|(number, language, line)| {
        let part = match language {
            Some(language) if line.trim_start().starts_with("```") => format!("a block of {language:?}"),
            Some("sh") => format!("the command `{line}`"),
            // The comments in a program are translated.
            Some(_) => return None,
            None if line.starts_with('#') => {
                format!("a heading of level {}", line.chars().take_while(|c| *c == '#').count())
            }
            None => {
                let cells = line.strip_prefix('|')?.matches('|').count();
                format!("a row of {cells} cells that names {:?}", crates(line))
            }
        };
        Some((number, part))
    })
}

/// Returns the crate names and the links to crates in `line`. It is a set, because word order differs by language.
fn crates(line: &str) -> BTreeSet<&str> {
    let names = inline_code(line).filter(|code| code.starts_with("lock-"));
    let links = line.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    names.chain(links.filter(|link| link.contains("crates/"))).collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::violations_in;

    #[test]
    fn translation_must_keep_the_structure_of_its_original() {
        let original = "\
# Locks
## Try
```sh
cargo xtask tutorial
```
```rust
lock(); // waits
```
| you have | 4,165 |
|---|---|
| one or two of `lock-a` | [`lock-a`](crates/lock-a) |
";
        for (old, new, line) in [
            ("Locks", "锁", None),
            ("waits", "等待", None),
            ("one or two of ", "", None),
            ("## Try", "### Try", Some(2)),
            ("cargo xtask tutorial\n", "cargo xtask tutorial 01\n", Some(4)),
            ("cargo xtask tutorial\n", "", Some(5)),
            ("[`lock-a`](crates/lock-a)", "`lock-a`", Some(11)),
            (" | [`lock-a`](crates/lock-a)", "", Some(11)),
            ("lock-a) |\n", "lock-a) |\n## 更多\n", Some(12)),
        ] {
            let translation = original.replace(old, new);
            let found = violations_in(&[("README.md", original), ("README.zh-CN.md", &translation)]);
            let expected: Vec<_> = line.map(|line| format!("README.zh-CN.md:{line}")).into_iter().collect();
            assert_eq!(found, expected, "{new}");
        }
    }
}
