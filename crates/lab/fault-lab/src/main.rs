//! `fault-lab`: breaks everything under the locks, and checks what they promised meanwhile. `cargo xtask faults` and
//! `cargo xtask soak` run it, and say what can be chosen.

mod agent;
mod backend;
mod checker;
mod event;
mod expected;
mod gateway;
mod history;
mod lab;
mod planted;
mod report;
mod run;
mod scenarios;
mod shim;
mod slow_disk;
mod soak;
mod spawner;
mod store;

use std::{
    env,
    ffi::OsString,
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use test_cluster::process;

use backend::Backend;

/// What a person chose, as `xtask` hands it over.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Wanted {
    backend: Vec<String>,
    fault: Vec<u32>,
    quick: bool,
    planted: bool,
    list: bool,
    lanes: Option<usize>,
    seed: Option<u64>,
    /// The lab of an earlier version: every other client is one of its clients.
    earlier: Option<PathBuf>,
    /// Of a soak.
    minutes: Option<f64>,
    /// The directory for what came of it.
    out: PathBuf,
}

fn main() -> ExitCode {
    let words: Vec<_> = env::args_os().skip(1).collect();
    let words: Vec<_> = words.iter().map(|word| word.to_str().unwrap_or_default()).zip(&words).collect();
    let done = match &words[..] {
        [("agent", _)] => agent::serve().map(|()| true),
        [("bound", _), program @ ..] => {
            spawner::become_bound(&program.iter().map(|(_, word)| (*word).clone()).collect::<Vec<OsString>>())
        }
        [(wanted, _)] => {
            serde_json::from_str(wanted).context("cannot parse the options from xtask").and_then(run)
        }
        _ => Err(anyhow::anyhow!("run this program through `cargo xtask faults` or `cargo xtask soak`")),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs what is wanted, and says whether all did as they must.
fn run(wanted: Wanted) -> Result<bool> {
    let backends = wanted.backend.iter().map(|name| name.parse()).collect::<Result<Vec<Backend>>>()?;
    let seed = wanted.seed.unwrap_or_else(rand::random);
    let mut cells = scenarios::all();
    cells.retain(|cell| {
        // The oldest versions have no PostgreSQL backend, so it has to be requested.
        (wanted.earlier.is_none() || cell.backend != Backend::Postgres || !backends.is_empty())
            && (backends.is_empty() || backends.contains(&cell.backend))
            && (wanted.fault.is_empty() || wanted.fault.contains(&cell.row.number))
            && (!wanted.quick || cell.is_quick())
    });
    // Earlier versions' clients don't have the mixed workload.
    cells.retain(|cell| wanted.earlier.is_none() || !cell.row.is_mixed);
    if backends.is_empty() && !wanted.list {
        // Their servers are an optional download, so they have to be requested.
        cells.retain(|cell| !matches!(cell.backend, Backend::Kube | Backend::S3));
    }
    ensure!(!cells.is_empty(), "no scenario matches; run `cargo xtask faults --list` to see them all");
    if wanted.list {
        println!("{}", report::list(&cells));
        return Ok(true);
    }
    if let Some(program) = wanted.earlier {
        lab::EARLIER.set(program).expect("it is set once");
    }
    if let Some(memory) = process::tmpfs_dir() {
        tempfile::env::override_temp_dir(memory).expect("it is set once");
    }
    let _clock = shim::prepare()?;
    if let Some(minutes) = wanted.minutes {
        return soak(&backends, Duration::try_from_secs_f64(minutes * 60.0)?, seed, &wanted.out);
    }
    if wanted.planted {
        let all_caught = run::planted(seed, &wanted.fault, report::planted)?;
        println!("injected bugs: {}", if all_caught { "all were caught" } else { "some were NOT caught" });
        return Ok(all_caught);
    }
    println!("Running {} scenarios with seed {seed}", cells.len());
    let started = Instant::now();
    let outcomes = run::all(&cells, wanted.lanes.unwrap_or(2), seed, report::line)?;
    report::end(&outcomes, seed, started.elapsed(), &wanted.out)
}

/// Soaks locks, one after another, and says whether all of I1 to I6 held.
fn soak(backends: &[Backend], time: Duration, seed: u64, out: &Path) -> Result<bool> {
    let (mut all_held, mut lines, mut all) = (true, Vec::new(), Vec::new());
    for backend in if backends.is_empty() { scenarios::SOAK.on } else { backends } {
        let started = Instant::now();
        let segments = soak::run(*backend, time, seed)?;
        let (line, held) = soak::summary(&segments, seed, started.elapsed());
        println!("{line}");
        all_held &= held;
        lines.push(line);
        all.extend(segments);
    }
    report::write(&all, seed, &lines.join("\n"), out)?;
    Ok(all_held)
}
