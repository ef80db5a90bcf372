//! Tutorial 08: running a scheduled job on only one of three machines.
//!
//! A lock is not enough for this. A short job can finish before the next machine tries to lock it, and that machine
//! would then run it again. `once` therefore also records each completed run on the server. In this example, one
//! machine crashes in the middle of a run, and another machine takes that run over.
//!
//! Run it with `cargo xtask tutorial 08`. To use your own Redis server, set `LOCK_TEST_REDIS` to its URL.

use std::{env, fs, path::Path, process, process::Stdio, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use lock_setnx::{Once, Options, Run, SetnxLocker};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    sync::mpsc,
    task::JoinSet,
    time,
};

const MACHINES: [&str; 3] = ["anna", "bela", "cleo"];

/// The job's schedule. A real job might run once a day, like `0 3 * * *` in cron.
const PERIOD: Duration = Duration::from_secs(2);

/// The example stops after this many runs.
const RUNS: usize = 6;

/// Runs on each machine. To simulate a crash, the process exits if it finds `crash_file` during a run.
async fn run_machine(name: &str, url: &str, prefix: &str, crash_file: &Path) -> Result<()> {
    let options = Options::default().with_ttl(Duration::from_secs(1)).with_prefix(prefix);
    let locks = SetnxLocker::connect(url, options).await?;
    let schedule = Run::every(PERIOD);
    let mut runs = JoinSet::new();
    loop {
        time::sleep(schedule.until_next().context("the schedule has no period")?).await;
        let locks = locks.clone();
        let schedule = schedule.clone();
        let name = name.to_owned();
        let crash_file = crash_file.to_owned();
        // Spawn a task for each run, as cron spawns a process, so that a waiting run doesn't delay the next one.
        runs.spawn(async move {
            let Once::Mine(run) = locks.once("report", &schedule).await? else { return Ok(()) };
            println!("starts {}", run.name());
            let run_name = run.name().to_owned();
            // The run is recorded as done only if this work succeeds.
            run.run_and_release(async |run| {
                time::sleep(Duration::from_millis(100)).await;
                if fs::remove_file(crash_file).is_ok() {
                    println!("crashes");
                    process::exit(1);
                }
                run.mark_done(&format!("sent by {name}")).await // optional: stores a text with the run
            })
            .await?;
            println!("finishes {run_name}");
            anyhow::Ok(())
        });
        while let Some(result) = runs.try_join_next() {
            result??;
        }
    }
}

/// Starts a child process that simulates a machine, and forwards its output to `output_tx`.
fn start(
    name: &'static str,
    arguments: [&str; 3],
    output_tx: &mpsc::Sender<(&'static str, String)>,
) -> Result<Child> {
    let mut machine = Command::new(env::current_exe()?)
        .arg(name)
        .args(arguments)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(machine.stdout.take().context("stdout is not piped")?).lines();
    let output_tx = output_tx.clone();
    tokio::spawn(async move {
        while let Ok(Some(line)) = lines.next_line().await {
            let _ = output_tx.send((name, line)).await;
        }
    });
    Ok(machine)
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<_> = env::args().skip(1).collect();
    if let [name, url, prefix, crash_file] = arguments.as_slice() {
        return run_machine(name, url, prefix, crash_file.as_ref()).await;
    }

    let url = env::var("LOCK_TEST_REDIS").unwrap_or_else(|_| "redis://127.0.0.1:6379".to_owned());
    let prefix = examples::prefix("tutorial08");
    let directory = tempfile::tempdir()?;
    let crash_file = directory.path().join("crash").display().to_string();
    println!(
        "{} machines schedule the same job every {PERIOD:?}. Each run is named after its scheduled time.",
        MACHINES.len()
    );
    let (output_tx, mut output_rx) = mpsc::channel(16);
    let start = |name| start(name, [&url, &prefix, &crash_file], &output_tx);
    let _machines = MACHINES.into_iter().map(start).collect::<Result<Vec<_>>>()?;

    let mut started_runs = Vec::new();
    let mut finished_runs = Vec::new();
    while finished_runs.len() < RUNS {
        let next = time::timeout(10 * PERIOD, output_rx.recv()).await;
        let (name, line) = next.context("timed out waiting for a run")?.context("the channel closed")?;
        println!("  {name} {line}");
        match line.split_once(' ') {
            Some(("starts", run)) => started_runs.push(run.to_owned()),
            Some(("finishes", run)) => finished_runs.push(run.to_owned()),
            _ => ensure!(line == "crashes", "unexpected output from {name}: {line:?}"),
        }
        if finished_runs.len() == 2 && line.starts_with("finishes") {
            fs::write(&crash_file, "")?;
        }
    }

    finished_runs.sort();
    let first = humantime::parse_rfc3339(&finished_runs[0])?;
    for (number, run) in (0..).zip(&finished_runs) {
        let expected = humantime::format_rfc3339_seconds(first + number * PERIOD).to_string();
        ensure!(*run == expected, "run {expected} did not complete exactly once: {finished_runs:?}");
    }
    let restarted_runs =
        started_runs.iter().filter(|run| started_runs.iter().filter(|other| other == run).count() > 1);
    let [restarted, other] = restarted_runs.collect::<Vec<_>>()[..] else {
        bail!("expected exactly one run to start twice: {started_runs:?}")
    };
    ensure!(restarted == other);
    let locks = SetnxLocker::connect(url, Options::default().with_prefix(prefix)).await?;
    println!("\nLast recorded run: {}", locks.last_run("report").await?.context("no run was recorded")?);
    println!(
        "=> {RUNS} runs on {} machines each completed once; run {restarted} was taken over after a crash",
        MACHINES.len()
    );
    Ok(())
}
