//! `cargo xtask faults` and `cargo xtask soak`: break everything under the locks. What is broken, and what is checked,
//! the program `fault-lab` knows; here it is built and run.

use anyhow::{Result, ensure};
use duct::cmd;
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    earlier, programs,
    setup::{self, Consent},
    workspace,
};

const PROGRAM: &str = "fault-lab";

#[derive(clap::Args, Serialize)]
pub(crate) struct Args {
    /// This lock alone, such as `setnx`; may be given more than once
    #[arg(long, value_name = "NAME")]
    backend: Vec<String>,
    /// This row of the catalogue alone, by number; may be given more than once
    #[arg(long, value_name = "NUMBER")]
    fault: Vec<u32>,
    /// Repeats what was random in an earlier run
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    /// Some cells of each kind, in at most three minutes
    #[arg(long)]
    quick: bool,
    /// Check the checker instead: locks with planted bugs, each in the cell that must catch it
    #[arg(long, conflicts_with_all = ["backend", "quick"])]
    planted: bool,
    /// Cells at once
    #[arg(long, value_name = "COUNT")]
    lanes: Option<usize>,
    /// Name the cells, and run none
    #[arg(long)]
    list: bool,
    /// Let every other client be one of an earlier version, which is built first
    #[arg(long, value_name = "COMMIT", num_args = 0..=1, default_missing_value = earlier::COMMIT)]
    #[arg(conflicts_with = "planted")]
    beside: Option<String>,
    #[command(flatten)]
    #[serde(skip)]
    build: Build,
}

#[derive(clap::Args)]
struct Build {
    /// Build it with all else in the workspace, as `check-all` does, which then has it already
    #[arg(long)]
    workspace: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let mut wanted = serde_json::to_value(args)?;
    if let Some(commit) = args.beside.as_ref().filter(|_| !args.list) {
        wanted["earlier"] = json!(earlier::build(commit, PROGRAM)?);
    }
    args.build.run("faults", wanted)
}

#[derive(clap::Args, Serialize)]
pub(crate) struct Soak {
    /// This lock alone, such as `setnx`; all that have servers, one after another, if none is named
    #[arg(long, value_name = "NAME")]
    backend: Vec<String>,
    /// Minutes for each lock
    #[arg(long, value_name = "MINUTES", default_value_t = 1.0)]
    minutes: f64,
    /// Repeats the faults of an earlier run
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    #[command(flatten)]
    #[serde(skip)]
    build: Build,
}

pub(crate) fn soak(args: &Soak) -> Result<()> {
    args.build.run("soak", serde_json::to_value(args)?)
}

impl Build {
    /// Builds the lab, and runs what is `wanted`.
    fn run(&self, name: &str, mut wanted: Value) -> Result<()> {
        ensure!(cfg!(target_os = "linux"), "the lab needs Linux: it stops, traces and preloads processes");
        let needs: Vec<_> = setup::LOCKS.iter().copied().chain([&setup::STRACE]).collect();
        setup::ensure(&needs, &self.consent)?;
        let packages = if self.workspace { programs::WITH_LAB } else { ["--package", PROGRAM] };
        let program = programs::build_one(PROGRAM, ["build", "--bin", PROGRAM].into_iter().chain(packages))?;
        wanted["out"] = json!(workspace::target().join(name));
        let lab = cmd!(program, wanted.to_string()).dir(workspace::root());
        workspace::succeed(&lab, &format!("{name}: see above")).map(drop)
    }
}
