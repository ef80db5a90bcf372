//! Calls of cargo in documents work: what a reader types exists, with its packages, programs and options.

use std::sync::LazyLock;

use clap::Parser;

use super::{Tree, Violation, code};
use crate::{
    Cli,
    util::workspace::{self, Package},
};

/// Where the README has readers put this repository.
const CLONE: &str = "../lock/crates/";

const SHELLS: [&str; 4] = ["sh", "bash", "shell", "console"];

static PACKAGES: LazyLock<Vec<Package>> =
    LazyLock::new(|| workspace::packages().expect("cargo knows the packages of the workspace"));

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    for document in tree.documents() {
        for (number, language, line) in document.lines() {
            let line = line.trim();
            let commands: Vec<_> = match language {
                // Without arguments, it is only mentioned.
                None => code(line).filter(|code| code.split(' ').count() > 2).collect(),
                Some(language) if SHELLS.contains(&language) => vec![line.trim_start_matches("$ ")],
                Some(_) => vec![],
            };
            for command in commands.into_iter().filter(|command| command.starts_with("cargo ")) {
                let objection = objection(command).map(|objection| format!("`{command}`: {objection}"));
                violations.extend(objection.map(|objection| document.violation(number, objection)));
            }
        }
    }
    violations
}

/// Why a reader who types `command` would be disappointed.
fn objection(command: &str) -> Option<String> {
    let words: Vec<_> = command.split_whitespace().take_while(|word| !word.starts_with('#')).collect();
    let is_crate = |path: &str, place| {
        let name = path.strip_prefix(place);
        name.is_some_and(|name| PACKAGES.iter().any(|package| package.name == name))
    };
    match words.as_slice() {
        ["cargo", "xtask", ..] => {
            let error = Cli::try_parse_from(&words[1..]).err().filter(|error| error.use_stderr())?;
            Some(format!(
                "xtask rejects this command: {}",
                error.to_string().lines().next().unwrap_or_default()
            ))
        }
        ["cargo", "run" | "test" | "bench" | "clippy", options @ ..] => target(words[1], options),
        ["cargo", "add", "--path", path, ..] => (!is_crate(path, CLONE)).then(|| {
            format!("the path must be a crate in a clone next to the reader's project: {CLONE}NAME")
        }),
        ["cargo", "install", "--path", path, ..] | ["cargo", "install", "--locked", "--path", path, ..] => {
            (!is_crate(path, "crates/"))
                .then(|| "the path must be a crate in this repository: crates/NAME".to_owned())
        }
        ["cargo", "add", name, ..] => {
            let is_ours = name.starts_with("lock-");
            is_ours.then(|| format!("{name} is not on crates.io; use --git, or --path {CLONE}{name}"))
        }
        ["cargo", "deny" | "publish" | "tree" | "update", ..] => None,
        ["cargo", "install", name] if name.starts_with("cargo-") => None,
        ["cargo", "install", "protox", ..] => None,
        _ => {
            Some("tidy cannot check this cargo command; add a rule to xtask/src/tidy/commands.rs".to_owned())
        }
    }
}

/// Looks for what `cargo run -p NAME --bin NAME`, `cargo test -p NAME --test NAME` and their like are about.
fn target(command: &str, options: &[&str]) -> Option<String> {
    let options: Vec<_> = options.iter().copied().take_while(|option| *option != "--").collect();
    let after = |names: &[&str]| {
        let place = options.iter().position(|option| names.contains(option))?;
        options.get(place + 1).copied()
    };
    let package = after(&["-p", "--package"]);
    let packages: Vec<_> =
        PACKAGES.iter().filter(|known| package.is_none_or(|name| known.name == name)).collect();
    if packages.is_empty() {
        return package.map(|name| format!("there is no package {name}"));
    }
    let named = ["example", "bin", "test", "bench"]
        .into_iter()
        .find_map(|kind| Some((kind, after(&[&format!("--{kind}")])?)));
    let Some((kind, name)) = named else {
        let advice = "specify what to run: add --example NAME, or --package and --bin";
        return (command == "run").then(|| advice.to_owned());
    };
    let mut targets = packages.iter().flat_map(|package| &package.targets);
    let is_there = targets.any(|target| target.name == name && target.kind == [kind]);
    (!is_there).then(|| format!("there is no {kind} {name}"))
}

#[cfg(test)]
mod tests {
    use super::super::tests::places;

    #[test]
    fn commands_that_work_are_let_be() {
        let document = "\
```console
$ cargo xtask tutorial 01
$ cargo xtask conformance --backend local # or another
$ cargo run --example 01_local
$ cargo run -p lock-sharded --bin lock-shards -- --example none
$ cargo test -p lock-model --test traces
$ cargo add --path ../lock/crates/lock-local --features tls
$ cargo add tokio
$ cargo install --locked --path crates/lockctl # a program
```
`cargo xtask` and `cargo test -p examples --doc`, cargo in the text
```rust
cargo fly
```
";
        assert_eq!(places(&[("docs/page.md", document)]), [""; 0]);
    }

    #[test]
    fn commands_that_fail_are_reported() {
        for command in [
            "cargo xtask tutorial 77",
            "cargo xtask fly",
            "cargo run --example 77_none",
            "cargo run --release",
            "cargo test -p lock-none",
            "cargo test -p lock-model --test none",
            "cargo add lock-local",
            "cargo add --path ../lock/crates/lock-none",
            "cargo install everything",
            "cargo install --path crates/lock-none",
            "cargo fly away",
        ] {
            for text in [format!("```sh\n{command}\n```\n"), format!("Call\n`{command}`.\n")] {
                assert_eq!(places(&[("docs/page.md", &text)]), ["docs/page.md:2"], "{text}");
            }
        }
    }
}
