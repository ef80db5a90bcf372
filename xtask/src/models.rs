//! `cargo xtask models` and `cargo xtask sim`: search for orders of events in which a lock fails, in models of the
//! protocols and in the locks themselves. Programs of the lab do that; here they are built, with optimization, and run.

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
    let which = match args.names.as_slice() {
        [] if args.all => "all",
        [] => "quick",
        _ => "only",
    };
    optimized("lock-model", [which].into_iter().chain(args.names.iter().map(String::as_str)))
}

#[derive(clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Sim {
    /// Options for `lock-sim`. Pass `--help` to list them
    #[arg(value_name = "OPTION", trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<String>,
}

pub(crate) fn simulate(args: &Sim) -> Result<()> {
    optimized("lock-sim", args.options.iter().map(String::as_str))
}

/// Not quiet, since the first build takes minutes.
fn optimized<'a>(program: &'a str, arguments: impl Iterator<Item = &'a str>) -> Result<()> {
    let words = ["run", "--release", "--package", program, "--"].into_iter().chain(arguments);
    workspace::succeed(&workspace::cargo(words), &format!("{program} failed; see above")).map(drop)
}
