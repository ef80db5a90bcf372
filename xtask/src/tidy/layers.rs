//! Checks that the modules of `lock-core` form the layers that ARCHITECTURE.md draws.

use super::{
    Tree, Violation,
    cycles::{ALLOWED, Sources},
};

/// These modules only provide other names for the items of any layer. The empty one is the crate root.
const FACADES: [&str; 4] = ["", "prelude", "inspect", "__private"];

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let page = tree.find("ARCHITECTURE.md").map_or("", |file| &file.text);
    let drawing = page.split("## Inside lock-core").nth(1).and_then(|section| section.split("```").nth(1));
    let layers = drawing.unwrap_or_default().lines().filter_map(|line| line.split_once("  "));
    let order: Vec<&str> = layers.flat_map(|(modules, _)| modules.split(", ")).collect();
    let position = |module: &str| order.iter().position(|top| module.split('/').next() == Some(top));

    let sources = Sources::new(tree, "crates/lock-core");
    let mut violations = Vec::new();
    for (module, (file, _)) in &sources.files {
        if FACADES.contains(module) || module.ends_with("/tests") {
            continue;
        }
        if position(module).is_none() {
            violations.push(file.violation(1, "add this module to the layers in ARCHITECTURE.md"));
        }
        for used in sources.imports_of(module) {
            if position(used) < position(module) && !(ALLOWED.contains(module) && ALLOWED.contains(&used)) {
                let advice = format!("{used} is in a higher layer; move what both need to a lower one");
                violations.push(file.violation(1, advice));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::{super::File, *};

    #[test]
    fn upward_imports_and_unlisted_modules_are_reported() {
        let files = [
            ("ARCHITECTURE.md", "## Inside lock-core\n```text\na, b  Top\nc  Bottom\n```"),
            ("crates/lock-core/src/a.rs", "use crate::b;"),
            ("crates/lock-core/src/b.rs", ""),
            ("crates/lock-core/src/c/one.rs", "use crate::b;"),
            ("crates/lock-core/src/d.rs", ""),
        ];
        let tree =
            Tree { files: files.map(|(path, text)| File { path: path.into(), text: text.into() }).into() };
        let reported: Vec<String> = check(&tree).into_iter().map(|violation| violation.path).collect();
        assert_eq!(reported, [files[3].0, files[4].0]);
    }
}
