//! Links between documents lead somewhere: to a file or directory that is there, and to a heading that it has.

use super::{File, Tree, Violation};
use crate::util::workspace;

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    for document in tree.documents() {
        for (number, _, line) in document.lines().filter(|(_, language, _)| language.is_none()) {
            let links = line.split("](").skip(1).filter_map(|rest| rest.split(')').next());
            for link in links.filter(|link| !link.contains("://") && !link.contains("::")) {
                let objection = objection(tree, document, link);
                let advice = objection.map(|objection| format!("broken link to {link}: {objection}"));
                violations.extend(advice.map(|advice| document.violation(number, advice)));
            }
        }
    }
    violations
}

fn objection(tree: &Tree, document: &File, link: &str) -> Option<String> {
    let (path, heading) = link.split_once('#').unwrap_or((link, ""));
    let path = if path.is_empty() { document.path.clone() } else { resolved(&document.path, path) };
    let Some(file) = tree.find(&path) else {
        // What is no text that tidy reads is looked for on the disk.
        let below = format!("{path}/");
        let is_there = tree.files.iter().any(|file| file.path.starts_with(&below))
            || workspace::root().join(&path).exists();
        return (!is_there).then(|| format!("{path} does not exist"));
    };
    let headings = file.lines().filter(|(_, language, line)| language.is_none() && line.starts_with('#'));
    let is_there =
        heading.is_empty() || headings.map(|(_, _, line)| anchor(line)).any(|known| known == heading);
    (!is_there).then(|| format!("{path} has no such heading"))
}

/// The path from the root of the workspace that a document means by `link`.
fn resolved(document: &str, link: &str) -> String {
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

/// The name that GitHub and GitLab give a heading.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim();
    let kept = text.chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
    kept.flat_map(char::to_lowercase).map(|c| if c == ' ' { '-' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::places;

    #[test]
    fn only_links_that_lead_nowhere_are_reported() {
        let other = ("docs/other.md", "# Other\n```sh\n# a comment\n```\n## What `lock()` does, and why\n");
        let places = |link: &str| {
            let text = format!("# Here\n[this](other.md) and [that]({link})\n```rust\na[0](none)\n```\n");
            places(&[other, ("docs/page.md", &text)])
        };
        for link in ["../docs/other.md#other", "../crates/lock-a", "other.md#what-lock-does-and-why", "#here"]
        {
            assert_eq!(places(link), [""; 0], "{link}");
        }
        for link in ["none.md", "crates/lock-a", "other.md#a-comment", "other.md#what", "#there"] {
            assert_eq!(places(link), ["docs/page.md:2"], "{link}");
        }
    }
}
