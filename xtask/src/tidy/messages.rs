//! Checks that the messages quoted in the documentation match the code, so that readers can search for them.

use super::{Tree, Violation, inline_code, packages::is_published};

/// The headers that mark the first column of a table as a list of messages.
const HEADERS: [&str; 2] = ["message", "log event"];

/// The pages that must have such a table.
const PAGES: [&str; 2] = ["docs/errors.md", "docs/runbook.md"];

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let published: Vec<_> = tree.crates().filter(|(_, dir)| is_published(tree, dir)).collect();
    let is_source = |path: &str| published.iter().any(|(_, dir)| path.starts_with(&format!("{dir}/src/")));
    let sources: Vec<_> = tree
        .files
        .iter()
        .filter(|file| is_source(&file.path))
        .map(|file| searchable_text(&file.text))
        .collect();
    let mut violations = Vec::new();
    let mut unchecked = PAGES.map(|path| tree.require(path)).to_vec();
    for document in tree.documents() {
        let mut in_message_table = false;
        for (line, number) in document.text.lines().zip(1..) {
            let cell = line.strip_prefix('|').and_then(|row| row.split('|').next());
            let cell = cell.unwrap_or_default().trim();
            in_message_table =
                !cell.is_empty() && (in_message_table || HEADERS.contains(&&*cell.to_lowercase()));
            for message in inline_code(cell).filter(|_| in_message_table) {
                unchecked.retain(|page| page.path != document.path);
                if !sources.iter().any(|source| contains_message(source, message)) {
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

/// Returns the source code without its tests, and with continued string literals joined into one line.
fn searchable_text(source: &str) -> String {
    let code = source.split("#[cfg(test)]").next().unwrap_or_default();
    let mut parts = code.split("\\\n");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + part.trim_start())
}

/// Returns whether `source` contains the parts of `message`, which are separated by `…`, in order.
fn contains_message(source: &str, message: &str) -> bool {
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
    use super::super::tests::violations_in;

    #[test]
    fn quoted_messages_must_appear_in_the_source() {
        let source = "//! Says something.\nconst A: &str = \"the policy is {policy}, which may \\\n    delete locks\";\n\
                      #[cfg(test)]\nconst ONLY: &str = \"only tested\";\n";
        let violations_in = |header: &str, quote: &str| {
            let text = format!("| {header} | do |\n|---|---|\n| `{quote}` | `other` |\n");
            violations_in(&[("crates/lock-a/src/b.rs", source), ("docs/errors.md", &text)])
        };
        for quote in ["the policy is", "the policy is …, which may delete locks"] {
            assert_eq!(violations_in("message", quote), [""; 0], "{quote}");
        }
        for quote in ["the rule is", "may delete … the policy", "only tested"] {
            assert_eq!(violations_in("message", quote), ["docs/errors.md:3"], "{quote}");
        }
        assert_eq!(violations_in("option", "the rule is"), ["docs/errors.md:1"], "the page has no messages");
    }
}
