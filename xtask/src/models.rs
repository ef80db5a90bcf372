//! `cargo xtask models` and `cargo xtask sim`: build and run the lab's model checker and simulator. They search for
//! interleavings that break a lock, in models of the protocols and in the real code respectively.

use anyhow::Result;

use crate::util::workspace;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The models to check, by name (such as A1) or by prefix (such as A) (default: the quick models)
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Also check the models that take minutes
    #[arg(long, conflicts_with = "names")]
    all: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let selection = match args.names.as_slice() {
        [] if args.all => "all",
        [] => "quick",
        _ => "only",
    };
    run_program("lock-model", "release", [selection].into_iter().chain(args.names.iter().map(String::as_str)))
}

#[derive(clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Sim {
    /// Options for `lock-sim`. Pass `--help` to list them
    #[arg(value_name = "OPTION", trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<String>,
}

pub(crate) fn simulate(args: &Sim) -> Result<()> {
    run_program("lock-sim", "sim", args.options.iter().map(String::as_str))
}

/// Builds `program` with `profile` and runs it. Cargo's progress is shown, because the first build takes minutes.
fn run_program<'a>(
    program: &'a str,
    profile: &'a str,
    arguments: impl Iterator<Item = &'a str>,
) -> Result<()> {
    let arguments = ["run", "--profile", profile, "--package", program, "--"].into_iter().chain(arguments);
    workspace::run_checked(&workspace::cargo(arguments), &format!("{program} failed; see above")).map(drop)
}
