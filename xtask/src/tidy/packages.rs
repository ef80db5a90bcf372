//! Checks the manifests. Every package must inherit the workspace lints, and only the lab can depend on the lab. A
//! published crate must include its licenses and README, but not `anyhow` or tests that only build in the workspace.

use toml::{Table, Value};

use super::{Tree, Violation};

const INCLUDE_README: &str = "#![doc = include_str!(\"../README.md\")]";

/// The dependency tables that are needed to build a package, as opposed to testing it.
const BUILD_TABLES: [&str; 2] = ["dependencies", "build-dependencies"];

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    let is_in_lab =
        |name: &str| tree.crates().any(|(known, dir)| known == name && dir.starts_with("crates/lab/"));
    for file in tree.files.iter().filter(|file| file.path.ends_with("/Cargo.toml")) {
        let dir = file.path.trim_end_matches("/Cargo.toml");
        let manifest = match file.text.parse::<Table>() {
            Ok(manifest) => manifest,
            Err(error) => {
                violations.push(file.violation(1, format!("invalid TOML: {}", error.message())));
                continue;
            }
        };
        let mut require = |condition: bool, advice: String| {
            violations.extend((!condition).then(|| file.violation(1, advice)));
        };
        let lints = manifest.get("lints");
        let shares_lints = lints.and_then(|lints| lints.get("workspace")) == Some(&Value::Boolean(true));
        // The workspace lints forbid `unsafe`, which the simulator needs to replace the system clock.
        let is_simulator = dir == "crates/lab/lock-sim";
        require(
            shares_lints || is_simulator,
            "inherit the workspace lints: add lints.workspace = true".to_owned(),
        );
        let [mut for_build, mut for_tests] = [Vec::new(), Vec::new()];
        dependencies(&manifest, &mut for_build, &mut for_tests);
        let lab_dependency = for_build.iter().chain(&for_tests).find(|name| is_in_lab(name));
        let is_allowed = dir.starts_with("crates/lab/") || lab_dependency.is_none();
        require(
            is_allowed,
            format!(
                "remove {}: only crates in crates/lab can depend on it",
                lab_dependency.map_or("", |it| it)
            ),
        );
        if !is_published(tree, dir) {
            continue;
        }
        require(
            !for_build.contains(&"anyhow"),
            "published crates must use their own error types: move anyhow to [dev-dependencies]".to_owned(),
        );
        let exclude = manifest.get("package").and_then(|package| package.get("exclude"));
        require(
            exclude.is_some(),
            "exclude files that only build in the workspace: add exclude.workspace = true".to_owned(),
        );
        for license in ["LICENSE-APACHE", "LICENSE-MIT"] {
            let [expected, found] = [license.to_owned(), format!("{dir}/{license}")]
                .map(|path| tree.find(&path).map(|file| &file.text));
            require(
                expected == found,
                format!("add the license text to the package: ln -s ../../{license} {dir}/{license}"),
            );
        }
        let lib = tree.find(&format!("{dir}/src/lib.rs"));
        let includes_readme = lib.is_none_or(|lib| lib.text.lines().any(|line| line == INCLUDE_README));
        require(
            includes_readme,
            format!("use the README as the crate's documentation: add {INCLUDE_README}"),
        );
    }
    violations
}

/// Returns whether the crate in this directory is published. [`check`] reports invalid manifests.
pub(super) fn is_published(tree: &Tree, dir: &str) -> bool {
    let manifest = tree.find(&format!("{dir}/Cargo.toml")).and_then(|file| file.text.parse::<Table>().ok());
    let publish = manifest.as_ref().and_then(|manifest| manifest.get("package")?.get("publish"));
    dir.starts_with("crates/") && publish != Some(&Value::Boolean(false))
}

/// Collects the names of a package's dependencies on all platforms.
fn dependencies<'a>(manifest: &'a Table, for_build: &mut Vec<&'a str>, for_tests: &mut Vec<&'a str>) {
    for (kind, table) in manifest {
        let Some(table) = table.as_table() else { continue };
        if BUILD_TABLES.contains(&&**kind) {
            for_build.extend(table.keys().map(String::as_str));
        } else if kind == "dev-dependencies" {
            for_tests.extend(table.keys().map(String::as_str));
        } else if kind == "target" {
            table
                .values()
                .filter_map(Value::as_table)
                .for_each(|target| dependencies(target, for_build, for_tests));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::violations_in;

    #[test]
    fn each_broken_package_rule_is_reported() {
        let package = "[package]\nexclude.workspace = true\n";
        let lints = "lints.workspace = true\n";
        for (path, text) in [
            ("Cargo.toml", "[package\n".to_owned()),
            ("Cargo.toml", package.to_owned()),
            ("Cargo.toml", format!("{lints}[package]\n")),
            ("Cargo.toml", format!("{lints}{package}[dependencies]\nanyhow = \"1\"\n")),
            ("Cargo.toml", format!("{lints}{package}[target.'cfg(unix)'.dependencies]\nanyhow = \"1\"\n")),
            ("Cargo.toml", format!("{lints}{package}[dev-dependencies]\na-lab = \"1\"\n")),
            ("LICENSE-MIT", "another".to_owned()),
            ("src/lib.rs", "//! No page.\nfn a_test_that_is_there() {}\n".to_owned()),
        ] {
            let path = format!("crates/lock-a/{path}");
            assert_eq!(violations_in(&[(&path, &text)]), ["crates/lock-a/Cargo.toml:1"], "{text}");
        }
        let for_tests = format!("{lints}{package}[dev-dependencies]\nanyhow = \"1\"\n");
        assert_eq!(violations_in(&[("crates/lock-a/Cargo.toml", &for_tests)]), [""; 0]);
    }
}
