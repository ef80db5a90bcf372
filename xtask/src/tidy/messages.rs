//! Messages that documents quote are those of the code, so that a reader who searches for one finds its row.

use super::{Tree, Violation, code, packages::is_published};

/// The first cell of a table whose rows begin with messages.
const HEADERS: [&str; 2] = ["message", "log event"];

/// The pages that must have such a table.
const PAGES: [&str; 2] = ["docs/errors.md", "docs/runbook.md"];

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let published: Vec<_> = tree.crates().filter(|(_, home)| is_published(tree, home)).collect();
    let is_source = |path: &str| published.iter().any(|(_, home)| path.starts_with(&format!("{home}/src/")));
    let sources: Vec<_> =
        tree.files.iter().filter(|file| is_source(&file.path)).map(|file| joined(&file.text)).collect();
    let mut violations = Vec::new();
    let mut unchecked = PAGES.map(|path| tree.require(path)).to_vec();
    for document in tree.documents() {
        let mut is_about_messages = false;
        for (line, number) in document.text.lines().zip(1..) {
            let cell = line.strip_prefix('|').and_then(|row| row.split('|').next());
            let cell = cell.unwrap_or_default().trim();
            is_about_messages =
                !cell.is_empty() && (is_about_messages || HEADERS.contains(&&*cell.to_lowercase()));
            for message in code(cell).filter(|_| is_about_messages) {
                unchecked.retain(|page| page.path != document.path);
                if !sources.iter().any(|source| has(source, message)) {
                    let advice = "quote the message exactly, with … in place of variables";
                    violations.push(
                        document.violation(number, format!("\"{message}\" is not in any crate; {advice}")),
                    );
                }
            }
        }
    }
    let advice =
        format!("found no messages to check; the first column of their table must be one of {HEADERS:?}");
    violations.extend(unchecked.iter().map(|page| page.violation(1, &advice)));
    violations
}

/// The code without its tests, and with texts in one piece that are broken over several lines.
fn joined(source: &str) -> String {
    let code = source.split("#[cfg(test)]").next().unwrap_or_default();
    let mut parts = code.split("\\\n");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + part.trim_start())
}

/// Whether all parts of a message stand in the source, in their order.
fn has(source: &str, message: &str) -> bool {
    let mut rest = source;
    message.split('…').map(str::trim).all(|part| match rest.split_once(part) {
        Some((_, after)) => {
            rest = after;
            true
        }
        None => false,
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::places;

    #[test]
    fn quotes_are_texts_of_the_code() {
        let source = "//! Says something.\nconst A: &str = \"the policy is {policy}, which may \\\n    delete locks\";\n\
                      #[cfg(test)]\nconst ONLY: &str = \"only tested\";\n";
        let places = |header: &str, quote: &str| {
            let text = format!("| {header} | do |\n|---|---|\n| `{quote}` | `other` |\n");
            places(&[("crates/lock-a/src/b.rs", source), ("docs/errors.md", &text)])
        };
        for quote in ["the policy is", "the policy is …, which may delete locks"] {
            assert_eq!(places("message", quote), [""; 0], "{quote}");
        }
        for quote in ["the rule is", "may delete … the policy", "only tested"] {
            assert_eq!(places("message", quote), ["docs/errors.md:3"], "{quote}");
        }
        assert_eq!(places("option", "the rule is"), ["docs/errors.md:1"], "the page has no messages");
    }
}
