//! Checks that the backends' READMEs have the same headings, and that the crates' links also work on docs.rs.

use super::{File, Tree, Violation, links::resolve, packages::is_published, skeleton::BACKENDS};

const HEADINGS: [&str; 8] = [
    "Example",
    "URLs and features",
    "Versions",
    "Permissions",
    "Server settings",
    "Guarantees and failovers",
    "Limits",
    "Maintenance",
];

/// Lists the labels that are redirected on docs.rs.
const MANUAL_LINKS: &str = "crates/lock-core/src/util/manual_links.rs";

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (name, dir) in tree.crates().filter(|(_, dir)| is_published(tree, dir)) {
        let Some(readme) = tree.find(&format!("{dir}/README.md")) else { continue };
        let Some(lib) = tree.find(&format!("{dir}/src/lib.rs")) else { continue };
        violations.extend(check_links(tree, readme, lib));
        if name == "lock-sharded" || BACKENDS.contains(&name) {
            violations.extend(check_headings(readme));
        }
    }
    violations
}

fn check_headings(readme: &File) -> Option<Violation> {
    let headings = prose(readme).filter_map(|(_, line)| line.strip_prefix("## "));
    let advice = || format!("use these headings, in this order: {}", HEADINGS.join(", "));
    (!headings.eq(HEADINGS)).then(|| readme.violation(1, advice()))
}

fn check_links(tree: &Tree, readme: &File, lib: &File) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (number, line) in prose(readme) {
        let mut report = |advice: String| violations.push(readme.violation(number, advice));
        if line.split("](").skip(1).any(|link| link.starts_with("../")) {
            report("this link is broken on docs.rs; use a label, as in [text][docs/using.md]".to_owned());
        }
        for label in line.split("][").skip(1).filter_map(|rest| rest.split(']').next()) {
            if label.ends_with(".md") && !readme.text.contains(&format!("\n[{label}]: ")) {
                report(format!("define the label {label} at the end of the page"));
            }
        }
        let Some((label, link)) = line.strip_prefix('[').and_then(|line| line.split_once("]: ")) else {
            continue;
        };
        if resolve(&readme.path, link) != label || tree.find(label).is_none() {
            report(format!("the label {label} must be the path of the page that it links to"));
        } else if !tree.require(MANUAL_LINKS).text.contains(&format!("\"{label}\"")) {
            report(format!("add {label} to {MANUAL_LINKS}"));
        } else if !lib.text.contains("::__manual_links!(") {
            report(format!("start {} with #![doc = lock_core::__manual_links!()]", lib.path));
        }
    }
    violations
}

/// Returns the lines outside of code blocks, with their numbers.
fn prose(readme: &File) -> impl Iterator<Item = (usize, &str)> {
    readme.lines().filter(|(_, language, _)| language.is_none()).map(|(number, _, line)| (number, line))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, text: &str) -> File {
        File { path: path.to_owned(), text: text.to_owned() }
    }

    #[test]
    fn a_missing_heading_is_reported() {
        let text: String = HEADINGS.map(|heading| format!("## {heading}\n### Detail\n")).concat();
        assert!(check_headings(&file("README.md", &text)).is_none());
        assert!(check_headings(&file("README.md", &text.replace("## Limits", "## Limitations"))).is_some());
    }

    #[test]
    fn links_that_fail_on_docs_rs_are_reported() {
        let pages = [file(MANUAL_LINKS, "\"docs/a.md\""), file("docs/a.md", ""), file("docs/b.md", "")];
        let tree = Tree { files: pages.into() };
        let redirects = "#![doc = lock_core::__manual_links!()]";
        for (text, lib, count) in [
            ("[a][docs/a.md], [b](#b)\n[docs/a.md]: ../../docs/a.md", redirects, 0),
            ("[docs/a.md]: ../../docs/a.md", "", 1),
            ("[a](../../docs/a.md)", redirects, 1),
            ("[a][docs/a.md]", redirects, 1),
            ("[docs/a.md]: ../../docs/b.md", redirects, 1),
            ("[docs/b.md]: ../../docs/b.md", redirects, 1),
        ] {
            let found = check_links(&tree, &file("crates/lock-a/README.md", text), &file("lib.rs", lib));
            assert_eq!(found.len(), count, "{text}");
        }
    }
}
