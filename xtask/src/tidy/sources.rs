//! Checks that each source file starts with a description, that its lines aren't too long, and that tests explain their
//! sleeps.

use super::{File, Tree, Violation};

const MAX_WIDTH: usize = 120;

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    for file in tree.files.iter().filter(|file| file.path.ends_with(".rs")) {
        let mut add = |line, advice: &str| violations.push(file.violation(line, advice));
        if !["//! ", "#![doc = "].iter().any(|start| file.text.starts_with(start)) {
            add(1, "start the file with a `//!` comment that says what it is for");
        }
        let mut is_test = file.path.split('/').any(|part| part == "tests" || part == "tests.rs");
        let mut previous = "";
        for (line, number) in file.text.lines().zip(1..) {
            is_test |= line.trim() == "#[cfg(test)]";
            // Sleeping only guesses how long something takes, which makes a test both slow and flaky.
            if is_test && calls_sleep(line) && !(line.to_owned() + previous).contains("// why:") {
                add(
                    number,
                    "wait for a condition instead of sleeping, or explain the sleep with `// why: …`",
                );
            }
            previous = line;
        }
    }
    violations.extend(tree.files.iter().filter_map(|file| script_name(tree, file)));
    violations
}

/// Checks that a Lua script starts with its name, by which the simulation identifies it.
fn script_name(tree: &Tree, file: &File) -> Option<Violation> {
    let stem = file.path.strip_suffix(".lua")?.rsplit('/').next()?;
    let (package, _) = tree.crates().find(|(_, dir)| file.path.starts_with(&format!("{dir}/")))?;
    let line = format!("-- script: {package}/{stem}");
    (file.text.lines().next() != Some(&line))
        .then(|| file.violation(1, format!("start the script with `{line}`")))
}

pub(super) fn check_width(tree: &Tree) -> Vec<Violation> {
    let mut violations: Vec<Violation> = Vec::new();
    // The commands in a Compose file cannot be wrapped.
    for file in tree.files.iter().filter(|file| !file.path.ends_with(".yaml")) {
        for (_, number) in file.text.lines().zip(1..).filter(|(line, _)| is_wide(line, file)) {
            violations.push(file.violation(number, format!("the line is wider than {MAX_WIDTH} columns")));
        }
    }
    violations
}

/// Returns whether a line is too wide. Tables, URLs and quoted data are exempt, because they cannot be wrapped.
fn is_wide(line: &str, file: &File) -> bool {
    // A Chinese character is two columns wide.
    let width: usize = line.chars().map(|c| if ('\u{2e80}'..='\u{ffef}').contains(&c) { 2 } else { 1 }).sum();
    let is_unbreakable = if file.path.ends_with(".md") {
        line.starts_with('|') || line.contains("](")
    } else {
        line.contains("{\"") || line.contains("\\\"")
    };
    width > MAX_WIDTH && !is_unbreakable && !line.contains("://")
}

fn calls_sleep(line: &str) -> bool {
    let code = line.split("//").next().unwrap_or_default();
    let mut calls = code.match_indices("sleep(");
    calls.any(|(at, _)| !code[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_'))
}

#[cfg(test)]
mod tests {
    use super::super::tests::violations_in;

    #[test]
    fn missing_headers_wide_lines_and_unexplained_sleeps_are_reported() {
        let long = "x".repeat(121);
        // why: these strings are only input for the check, so nothing here sleeps.
        for (path, text, line) in [
            ("a.rs", "use std::fs;\n", 1),
            ("a.rs", &*format!("//! Wide.\n{long}\n"), 2),
            ("a.md", &long, 1),
            ("crates/lock-a/b.lua", "-- script: lock-a/c\n", 1),
            ("a.md", &"锁".repeat(61), 1),
            ("tests/b.rs", "//! A test.\nthread::sleep(SECOND);\n", 2), // why: only test input
            ("src/b.rs", "//! With tests.\n#[cfg(test)]\nthread::sleep(SECOND);\n", 3), // why: only test input
        ] {
            assert_eq!(violations_in(&[(path, text)]), [format!("{path}:{line}")], "{text}");
        }
    }

    #[test]
    fn unbreakable_lines_and_explained_sleeps_are_accepted() {
        let long = "x".repeat(121);
        for (path, text) in [
            ("a.rs", &*format!("//! Right.\n{}\n", &long[1..])),
            ("a.md", &format!("| {long} |\nhttps://{long}\n")),
            ("src/b.rs", "//! No test.\nthread::sleep(SECOND);\n"), // why: only test input
            (
                "tests/b.rs",
                "//! A test.\n// why: the lease must end\nsleep(SECOND);\n// sleep(SECOND)\noversleep(1);\n",
            ),
        ] {
            assert_eq!(violations_in(&[(path, text)]), [""; 0], "{text}");
        }
    }
}
