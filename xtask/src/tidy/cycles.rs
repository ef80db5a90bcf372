//! No circles of files in a crate: whoever reads one reads on in one direction. A module may use its own parts, and the
//! parts what it has for them.

use std::collections::{BTreeMap, BTreeSet};

use super::{File, Tree, Violation};

/// An error names its key, and what is no key is an error.
const ALLOWED: [&str; 2] = ["error", "key"];

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    tree.crates().flat_map(|(_, home)| circles(&Sources::of(tree, home))).collect()
}

/// The files of one crate, by the names of their modules; that of the root is empty.
pub(super) struct Sources<'a> {
    pub(super) files: BTreeMap<&'a str, (&'a File, String)>,
    /// In which file each item stands, by its name; a name that stands in several is none.
    items: BTreeMap<String, Option<&'a str>>,
}

impl<'a> Sources<'a> {
    pub(super) fn of(tree: &'a Tree, home: &str) -> Self {
        let source = format!("{home}/src/");
        let (mut files, mut items) = (BTreeMap::new(), BTreeMap::new());
        for file in &tree.files {
            let module = file.path.strip_prefix(&source).and_then(|path| path.strip_suffix(".rs"));
            let Some(module) = module.map(|module| module.trim_end_matches("/mod")) else { continue };
            let module = if ["lib", "main"].contains(&module) { "" } else { module };
            let code = code(&file.text);
            for name in code.lines().filter_map(item) {
                items.entry(name.to_owned()).and_modify(|known| *known = None).or_insert(Some(module));
            }
            files.insert(module, (file, code));
        }
        Self { files, items }
    }

    /// The files that one uses: where the items stand that it names by a path from the root or from above.
    pub(super) fn used_by(&self, module: &str) -> BTreeSet<&'a str> {
        let code = &self.files[module].1;
        let paths = |word: &str| -> Vec<usize> {
            let found = code.match_indices(word).map(|(at, _)| at);
            found.filter(|at| !code[..*at].ends_with("::") && !is_passed_on(&code[..*at])).collect()
        };
        let from_root = paths("crate::").into_iter().map(|at| ("", &code[at + "crate::".len()..]));
        let from_above = paths("super::").into_iter().map(|at| (module, &code[at..]));
        let named = from_root.chain(from_above).flat_map(|(base, text)| {
            flatten(text).into_iter().filter_map(move |path| self.file_of(base, &path))
        });
        named.filter(|used| *used != module).collect()
    }

    /// The file in which stands what is named by a path from a module.
    fn file_of(&self, base: &str, path: &str) -> Option<&'a str> {
        let mut module = base.to_owned();
        for part in path.split("::") {
            let (above, _) = module.rsplit_once('/').unwrap_or_default();
            let deeper = match part {
                "super" => above.to_owned(),
                _ if module.is_empty() => part.to_owned(),
                _ => format!("{module}/{part}"),
            };
            if !self.files.contains_key(&*deeper) {
                let stands = self.items.get(part).copied().flatten();
                return stands.or_else(|| self.files.get_key_value(&*module).map(|(known, _)| *known));
            }
            module = deeper;
        }
        self.files.get_key_value(&*module).map(|(known, _)| *known)
    }
}

/// The code without comments and tests.
fn code(text: &str) -> String {
    let lines = text.lines().take_while(|line| *line != "#[cfg(test)]");
    lines.flat_map(|line| [line.split("//").next().unwrap_or_default(), "\n"]).collect()
}

/// The name of what a line begins to define at the outermost level.
fn item(line: &str) -> Option<&str> {
    let is_outermost = !line.starts_with([' ', '}', '#']);
    let visible = ["pub", "crate", "super", "async", ""];
    let mut words = line.split([' ', '(', ')']).filter(|word| !visible.contains(word));
    let kinds = ["struct", "enum", "trait", "fn", "const", "static", "type"];
    words.next().filter(|word| is_outermost && kinds.contains(word))?;
    words.next()?.split(|c: char| !c.is_alphanumeric() && c != '_').next()
}

/// Whether what follows is made public under another path, and not used.
fn is_passed_on(before: &str) -> bool {
    let line = before.rsplit(['\n', ';']).next().unwrap_or_default().trim();
    line.starts_with("pub") && line.ends_with("use") || line.ends_with('$')
}

/// The paths in what begins with a path, or with a tree of them in braces.
fn flatten(text: &str) -> Vec<String> {
    let end = text.find(|c: char| !c.is_alphanumeric() && !"_:".contains(c)).unwrap_or(text.len());
    let (path, rest) = text.split_at(end);
    let Some(inside) = rest.strip_prefix('{') else { return vec![path.to_owned()] };
    let (mut paths, mut depth, mut start) = (Vec::new(), 0, 0);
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

/// Each file that leads back to itself, with the later ones of its circle.
fn circles(sources: &Sources<'_>) -> Vec<Violation> {
    let uses: BTreeMap<_, _> =
        sources.files.keys().map(|module| (*module, sources.used_by(module))).collect();
    let reached = |from: &str| {
        let (mut reached, mut next) = (BTreeSet::new(), uses[from].clone());
        while let Some(file) = next.pop_first() {
            if reached.insert(file) {
                next.extend(&uses[file]);
            }
        }
        reached
    };
    let mut violations = Vec::new();
    for (module, (file, _)) in &sources.files {
        let back = reached(module).into_iter().filter(|other| reached(other).contains(module));
        let others: Vec<_> = back.filter(|other| other > module).collect();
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
    use super::{super::tests::places, flatten};

    #[test]
    fn circles_are_reported_however_they_are_named() {
        let b = "//! B.\nuse crate::{fmt, c::{self, C}};\npub struct B(C);\n";
        for (text, is_circle) in [
            ("pub struct C;\n", false),
            ("pub struct C;\nfn f(b: crate::B) {}\n", true),
            ("use super::b::B;\npub struct C;\n", true),
            ("pub use crate::b::B;\npub struct C;\n", false),
            ("/// See [`B`](crate::B).\npub struct C;\n#[cfg(test)]\nuse crate::B;\n", false),
        ] {
            let c = format!("//! C.\n{text}");
            let found = places(&[("crates/lock-a/src/b.rs", b), ("crates/lock-a/src/c.rs", &c)]);
            let wanted = if is_circle { vec!["crates/lock-a/src/b.rs:1"] } else { vec![] };
            assert_eq!(found, wanted, "{text}");
        }
        let [d, e] = ["d/one", "d/two"].map(|path| format!("crates/lock-a/src/{path}.rs"));
        let above = ("crates/lock-a/src/d/mod.rs", "//! D.\nmod one;\nmod two;\nfn f() {}\n");
        let files = [
            above,
            (&d, "//! One.\nuse super::{f, two::g};\n"),
            (&e, "//! Two.\nuse super::super::d::one;\nfn g() {}\n"),
        ];
        assert_eq!(places(&files), [format!("{d}:1")]);
    }

    #[test]
    fn trees_of_paths_are_flattened() {
        assert_eq!(flatten("b::{c::{D, E}, F};"), ["b::c::D", "b::c::E", "b::F"]);
    }
}
