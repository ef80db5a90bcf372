//! Checks that the cargo commands in the documentation refer to packages, targets and options that exist.

use std::sync::LazyLock;

use clap::Parser;

use super::{Tree, Violation, inline_code};
use crate::{
    Cli,
    util::workspace::{self, Package},
};

/// The path from a reader's project to the crates, if they clone this repository as the README describes.
const CLONE: &str = "../lock/crates/";

const SHELLS: [&str; 4] = ["sh", "bash", "shell", "console"];

static PACKAGES: LazyLock<Vec<Package>> =
    LazyLock::new(|| workspace::packages().expect("cargo metadata succeeds"));

pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    for document in tree.documents() {
        for (number, language, line) in document.lines() {
            let line = line.trim();
            let commands: Vec<_> = match language {
                // A command without arguments is a mention, not an instruction.
                None => inline_code(line).filter(|code| code.split(' ').count() > 2).collect(),
                Some(language) if SHELLS.contains(&language) => vec![line.trim_start_matches("$ ")],
                Some(_) => vec![],
            };
            for command in commands.into_iter().filter(|command| command.starts_with("cargo ")) {
                let problem = find_problem(command).map(|problem| format!("`{command}`: {problem}"));
                violations.extend(problem.map(|problem| document.violation(number, problem)));
            }
        }
    }
    violations
}

/// Returns the reason why `command` would fail, if any.
fn find_problem(command: &str) -> Option<String> {
    let words: Vec<_> = command.split_whitespace().take_while(|word| !word.starts_with('#')).collect();
    let is_crate = |path: &str, prefix| {
        let name = path.strip_prefix(prefix);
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
        ["cargo", "run" | "test" | "bench" | "clippy" | "doc", options @ ..] => {
            check_target(words[1], options)
        }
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
        ["cargo", "deny" | "hack" | "publish" | "tree" | "update", ..] => None,
        ["cargo", "install", name] if name.starts_with("cargo-") => None,
        ["cargo", "install", "protox", ..] => None,
        _ => {
            Some("tidy cannot check this cargo command; add a rule to xtask/src/tidy/commands.rs".to_owned())
        }
    }
}

/// Checks that the package and the target exist in a command such as `cargo run -p NAME --bin NAME`.
fn check_target(command: &str, options: &[&str]) -> Option<String> {
    let options: Vec<_> = options.iter().copied().take_while(|option| *option != "--").collect();
    let value_of = |names: &[&str]| {
        let index = options.iter().position(|option| names.contains(option))?;
        options.get(index + 1).copied()
    };
    let package = value_of(&["-p", "--package"]);
    let packages: Vec<_> =
        PACKAGES.iter().filter(|known| package.is_none_or(|name| known.name == name)).collect();
    if packages.is_empty() {
        return package.map(|name| format!("there is no package {name}"));
    }
    let named = ["example", "bin", "test", "bench"]
        .into_iter()
        .find_map(|kind| Some((kind, value_of(&[&format!("--{kind}")])?)));
    let Some((kind, name)) = named else {
        let advice = "specify what to run: add --example NAME, or --package and --bin";
        return (command == "run").then(|| advice.to_owned());
    };
    let mut targets = packages.iter().flat_map(|package| &package.targets);
    let exists = targets.any(|target| target.name == name && target.kind == [kind]);
    (!exists).then(|| format!("there is no {kind} {name}"))
}

#[cfg(test)]
mod tests {
    use super::super::tests::violations_in;

    #[test]
    fn valid_commands_are_accepted() {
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
        assert_eq!(violations_in(&[("docs/page.md", document)]), [""; 0]);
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
                assert_eq!(violations_in(&[("docs/page.md", &text)]), ["docs/page.md:2"], "{text}");
            }
        }
    }
}
