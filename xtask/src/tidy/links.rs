//! Checks that the links in the documentation point to files, directories and headings that exist.

use super::{File, Tree, Violation};
use crate::util::workspace;

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    for document in tree.documents() {
        for (number, _, line) in document.lines().filter(|(_, language, _)| language.is_none()) {
            let links = line.split("](").skip(1).filter_map(|rest| rest.split(')').next());
            for link in links.filter(|link| !link.contains("://") && !link.contains("::")) {
                let problem = find_problem(tree, document, link);
                let advice = problem.map(|problem| format!("broken link to {link}: {problem}"));
                violations.extend(advice.map(|advice| document.violation(number, advice)));
            }
        }
    }
    violations
}

fn find_problem(tree: &Tree, document: &File, link: &str) -> Option<String> {
    let (path, heading) = link.split_once('#').unwrap_or((link, ""));
    let path = if path.is_empty() { document.path.clone() } else { resolve(&document.path, path) };
    let Some(file) = tree.find(&path) else {
        // The tree only contains some types of files, so check the file system too.
        let prefix = format!("{path}/");
        let exists = tree.files.iter().any(|file| file.path.starts_with(&prefix))
            || workspace::root().join(&path).exists();
        return (!exists).then(|| format!("{path} does not exist"));
    };
    let headings = file.lines().filter(|(_, language, line)| language.is_none() && line.starts_with('#'));
    let exists =
        heading.is_empty() || headings.map(|(_, _, line)| anchor(line)).any(|known| known == heading);
    (!exists).then(|| format!("{path} has no such heading"))
}

/// Resolves a `link` in `document` to a path relative to the workspace root.
pub(super) fn resolve(document: &str, link: &str) -> String {
    let mut parts: Vec<_> = document.split('/').collect();
    parts.pop();
    for part in link.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    parts.join("/")
}

/// Returns the anchor that GitHub and GitLab generate for a heading.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim();
    let kept = text.chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
    kept.flat_map(char::to_lowercase).map(|c| if c == ' ' { '-' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::violations_in;

    #[test]
    fn only_broken_links_are_reported() {
        let other = ("docs/other.md", "# Other\n```sh\n# a comment\n```\n## What `lock()` does, and why\n");
        let violations_in = |link: &str| {
            let text = format!("# Here\n[this](other.md) and [that]({link})\n```rust\na[0](none)\n```\n");
            violations_in(&[other, ("docs/page.md", &text)])
        };
        for link in ["../docs/other.md#other", "../crates/lock-a", "other.md#what-lock-does-and-why", "#here"]
        {
            assert_eq!(violations_in(link), [""; 0], "{link}");
        }
        for link in ["none.md", "crates/lock-a", "other.md#a-comment", "other.md#what", "#there"] {
            assert_eq!(violations_in(link), ["docs/page.md:2"], "{link}");
        }
    }
}
