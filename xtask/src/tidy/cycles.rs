//! Checks that the files of a crate have no import cycles, so that you can read each file after those that it uses.
//!
//! Only `crate::` and `super::` paths count. A module can refer to its submodules without either prefix, so they can
//! use each other.

use std::collections::{BTreeMap, BTreeSet};

use super::{File, Tree, Violation};

/// These modules can import each other, because an error contains a key, and an invalid key causes an error.
pub(super) const ALLOWED: [&str; 2] = ["error", "key"];

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    tree.crates().flat_map(|(_, dir)| find_cycles(&Sources::new(tree, dir))).collect()
}

/// The files of one crate by module path, such as `store/acquire`. The path of the crate root is empty.
pub(super) struct Sources<'a> {
    pub(super) files: BTreeMap<&'a str, (&'a File, String)>,
    /// The module that defines each item name, or `None` if the name is defined more than once.
    items: BTreeMap<String, Option<&'a str>>,
}

impl<'a> Sources<'a> {
    pub(super) fn new(tree: &'a Tree, dir: &str) -> Self {
        let source = format!("{dir}/src/");
        let mut files = BTreeMap::new();
        let mut items = BTreeMap::new();
        for file in &tree.files {
            let module = file.path.strip_prefix(&source).and_then(|path| path.strip_suffix(".rs"));
            let Some(module) = module.map(|module| module.trim_end_matches("/mod")) else { continue };
            let module = if ["lib", "main"].contains(&module) { "" } else { module };
            let code = strip_comments_and_tests(&file.text);
            for name in code.lines().filter_map(item) {
                items.entry(name.to_owned()).and_modify(|known| *known = None).or_insert(Some(module));
            }
            files.insert(module, (file, code));
        }
        Self { files, items }
    }

    /// Returns the modules whose items `module` refers to with a `crate::` or `super::` path.
    pub(super) fn imports_of(&self, module: &str) -> BTreeSet<&'a str> {
        let code = &self.files[module].1;
        let paths = |word: &str| -> Vec<usize> {
            let found = code.match_indices(word).map(|(at, _)| at);
            found.filter(|at| !code[..*at].ends_with("::") && !is_reexport(&code[..*at])).collect()
        };
        let from_root = paths("crate::").into_iter().map(|at| ("", &code[at + "crate::".len()..]));
        let from_parent = paths("super::").into_iter().map(|at| (module, &code[at..]));
        let imports = from_root.chain(from_parent).flat_map(|(base, text)| {
            flatten(text).into_iter().filter_map(move |path| self.file_of(base, &path))
        });
        imports.filter(|used| *used != module).collect()
    }

    /// Resolves `path` relative to the module `base`, and returns the module that defines the item.
    fn file_of(&self, base: &str, path: &str) -> Option<&'a str> {
        let mut module = base.to_owned();
        for part in path.split("::") {
            let (parent, _) = module.rsplit_once('/').unwrap_or_default();
            let next = match part {
                "super" => parent.to_owned(),
                _ if module.is_empty() => part.to_owned(),
                _ => format!("{module}/{part}"),
            };
            if !self.files.contains_key(&*next) {
                let defined_in = self.items.get(part).copied().flatten();
                return defined_in.or_else(|| self.files.get_key_value(&*module).map(|(known, _)| *known));
            }
            module = next;
        }
        self.files.get_key_value(&*module).map(|(known, _)| *known)
    }
}

/// Returns the source code without comments and tests.
fn strip_comments_and_tests(text: &str) -> String {
    let lines = text.lines().take_while(|line| *line != "#[cfg(test)]");
    lines.flat_map(|line| [line.split("//").next().unwrap_or_default(), "\n"]).collect()
}

/// Returns the name of the top-level item whose definition starts on this line.
fn item(line: &str) -> Option<&str> {
    let is_outermost = !line.starts_with([' ', '}', '#']);
    let modifiers = ["pub", "crate", "super", "async", ""];
    let mut words = line.split([' ', '(', ')']).filter(|word| !modifiers.contains(word));
    let kinds = ["struct", "enum", "trait", "fn", "const", "static", "type"];
    words.next().filter(|word| is_outermost && kinds.contains(word))?;
    words.next()?.split(|c: char| !c.is_alphanumeric() && c != '_').next()
}

/// Returns whether the path that follows `before` is only re-exported, or is a macro's `$crate` path.
fn is_reexport(before: &str) -> bool {
    let line = before.rsplit(['\n', ';']).next().unwrap_or_default().trim();
    line.starts_with("pub") && line.ends_with("use") || line.ends_with('$')
}

/// Expands the path or `use` tree at the start of `text` into a list of paths.
fn flatten(text: &str) -> Vec<String> {
    let end = text.find(|c: char| !c.is_alphanumeric() && !"_:".contains(c)).unwrap_or(text.len());
    let (path, rest) = text.split_at(end);
    let Some(inside) = rest.strip_prefix('{') else { return vec![path.to_owned()] };
    let mut paths = Vec::new();
    let mut depth = 0;
    let mut start = 0;
    for (at, c) in inside.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                let branch = inside[start..at].trim();
                let branches = if branch.is_empty() { vec![] } else { flatten(branch) };
                paths.extend(branches.iter().map(|branch| format!("{path}{branch}")));
                start = at + 1;
                if c == '}' {
                    break;
                }
            }
            _ => {}
        }
    }
    paths
}

/// Reports each file in a cycle, together with the files of that cycle that sort after it.
fn find_cycles(sources: &Sources<'_>) -> Vec<Violation> {
    let uses: BTreeMap<_, _> =
        sources.files.keys().map(|module| (*module, sources.imports_of(module))).collect();
    let reached = |from: &str| {
        let mut reached = BTreeSet::new();
        let mut next = uses[from].clone();
        while let Some(file) = next.pop_first() {
            if reached.insert(file) {
                next.extend(&uses[file]);
            }
        }
        reached
    };
    let mut violations = Vec::new();
    for (module, (file, _)) in &sources.files {
        let cycle = reached(module).into_iter().filter(|other| reached(other).contains(module));
        let others: Vec<_> = cycle.filter(|other| other > module).collect();
        let is_allowed = |other: &&str| ALLOWED.contains(module) && ALLOWED.contains(other);
        if !others.iter().all(is_allowed) {
            let advice =
                format!("import cycle with {}; make the imports go in one direction", others.join(", "));
            violations.push(file.violation(1, advice));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::{super::tests::violations_in, flatten};

    #[test]
    fn cycles_are_reported_for_every_form_of_import() {
        let b = "//! B.\nuse crate::{fmt, c::{self, C}};\npub struct B(C);\n";
        for (text, is_cycle) in [
            ("pub struct C;\n", false),
            ("pub struct C;\nfn f(b: crate::B) {}\n", true),
            ("use super::b::B;\npub struct C;\n", true),
            ("pub use crate::b::B;\npub struct C;\n", false),
            ("/// See [`B`](crate::B).\npub struct C;\n#[cfg(test)]\nuse crate::B;\n", false),
        ] {
            let c = format!("//! C.\n{text}");
            let found = violations_in(&[("crates/lock-a/src/b.rs", b), ("crates/lock-a/src/c.rs", &c)]);
            let expected = if is_cycle { vec!["crates/lock-a/src/b.rs:1"] } else { vec![] };
            assert_eq!(found, expected, "{text}");
        }
        let [d, e] = ["d/one", "d/two"].map(|path| format!("crates/lock-a/src/{path}.rs"));
        let parent = ("crates/lock-a/src/d/mod.rs", "//! D.\nmod one;\nmod two;\nfn f() {}\n");
        let files = [
            parent,
            (&d, "//! One.\nuse super::{f, two::g};\n"),
            (&e, "//! Two.\nuse super::super::d::one;\nfn g() {}\n"),
        ];
        assert_eq!(violations_in(&files), [format!("{d}:1")]);
    }

    #[test]
    fn trees_of_paths_are_flattened() {
        assert_eq!(flatten("b::{c::{D, E}, F};"), ["b::c::D", "b::c::E", "b::F"]);
    }
}
