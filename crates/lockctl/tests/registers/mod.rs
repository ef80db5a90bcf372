//! The tests for the backends whose servers don't expire locks. Each binary runs them on its own `KIND` of server.

use std::{
    sync::{Arc, Mutex, PoisonError, Weak},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;
use test_cluster::{Cluster, Scaled, eventually, process::is_running};

use crate::{
    KIND,
    fixture::{Fixture, Run, TIMEOUT, send_signal},
};

/// The TTL of the holders. A sixth of it is their request timeout, which has to outlast a stall of the machine. The
/// other calls keep the default TTL, which already has the longest request timeout that `lockctl` uses.
const TTL: Scaled = Scaled::from_secs(24);

/// Logs its name (`$1`) and token to the file of its key (`$0`), and then works until it is killed. The kernel's file
/// lock detects a second holder.
const WORK: &str = r#"exec 9>"$DIR/$0.work"; flock -n 9 || echo "OVERLAP 0" >>"$DIR/$0"
    echo "$1 $LOCK_FENCING_TOKEN" >>"$DIR/$0"; exec sleep 1000"#;

/// Returns the server that the running tests share, and a fixture that uses it.
pub(crate) fn fixture(key: &str) -> Result<(Arc<dyn Cluster>, Fixture)> {
    static SHARED: Mutex<Option<Weak<dyn Cluster>>> = Mutex::new(None);
    let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
    let server: Arc<dyn Cluster> = match shared.as_ref().and_then(Weak::upgrade) {
        Some(server) => server,
        None => (KIND.start)(1)?.into(),
    };
    *shared = Some(Arc::downgrade(&server));
    let url: String = server.url().unwrap_or_else(|| (KIND.url)(server.at(0).address().port()));
    Ok((server, Fixture::new(key, url)?))
}

/// Starts `lockctl` with `args`, which end with the key, to do [`WORK`] as the process `name`.
fn work(fixture: &Fixture, name: &str, args: &[&str]) -> Result<Run> {
    let key: &str = args[args.len() - 1];
    let ttl = format!("{}s", TTL.get().as_secs());
    fixture.start(name, &[args, &["-v", "--ttl", &ttl, "--", "sh", "-c", WORK, key, name]].concat())
}

/// Returns the names and tokens of the processes that have started to work under `key`.
fn workers(fixture: &Fixture, key: &str) -> Vec<(String, u64)> {
    let worker = |line: &str| {
        line.split_once(' ').and_then(|(name, token)| Some((name.to_owned(), token.parse().ok()?)))
    };
    fixture.read(key).lines().filter_map(worker).collect()
}

fn wait_for_worker(fixture: &Fixture, key: &str, index: usize, timeout: Duration) -> Result<(String, u64)> {
    let worker: (String, u64) = eventually(&format!("worker {index} of {key}"), timeout, || {
        workers(fixture, key).get(index).cloned().context("it has not started")
    })?;
    ensure!(worker.0 != "OVERLAP", "two commands ran at the same time: {}", fixture.read(key));
    Ok(worker)
}

/// Kills `lockctl`, its keeper and its command so that none of them can release the lock, like a power failure.
fn crash(run: &Run) -> Result<()> {
    let keeper: u32 = run.keeper()?;
    run.signal(Signal::STOP)?;
    send_signal(keeper, Signal::KILL)?;
    run.signal(Signal::KILL)
}

/// Waits for `run` to exit with `code`, and returns its `log`. An error quotes the log, so that a request that timed
/// out is recognized as a timeout.
fn wait_for_exit(fixture: &Fixture, run: Run, log: &str, code: i32) -> Result<String> {
    let result: Result<()> = eventually("lockctl to exit", TTL.get() + TIMEOUT.get(), || {
        ensure!(!is_running(run.id()), "it is still running");
        Ok(())
    });
    result.and_then(|()| run.assert_exit(code)).with_context(|| format!("{log}: {}", fixture.read(log)))?;
    Ok(fixture.read(log))
}

#[test]
fn a_waiter_takes_over_from_a_killed_holder_and_none_overlap() -> Result<()> {
    let (_server, fixture) = fixture("three")?;
    let start = |name: &str| work(&fixture, name, &["run", "three"]);
    let runs = [start("0")?, start("1")?, start("2")?];
    let run_of = |(name, _): &(String, u64)| anyhow::Ok(&runs[name.parse::<usize>()?]);
    let first: (String, u64) = wait_for_worker(&fixture, "three", 0, TIMEOUT.get())?;
    for (_, waiter) in runs.iter().enumerate().filter(|(index, _)| index.to_string() != first.0) {
        waiter.wait_for_text("waiting for")?;
    }
    // why: the waiters must not take over from a live holder, even after watching it for more than a TTL
    thread::sleep(TTL.get().mul_f64(1.2));
    ensure!(workers(&fixture, "three").len() == 1, "{}{}", fixture.read("three"), fixture.read(&first.0));

    crash(run_of(&first)?)?;
    let second: (String, u64) = wait_for_worker(&fixture, "three", 1, 2 * TTL.get())?;
    run_of(&second)?.signal(Signal::TERM)?;
    let third: (String, u64) = wait_for_worker(&fixture, "three", 2, TIMEOUT.get())?;
    ensure!(first.1 < second.1 && second.1 < third.1, "tokens must increase: {}", fixture.read("three"));
    Ok(())
}

/// Cron starts a new process each time, which has never watched the lock.
#[test]
fn a_call_that_does_not_wait_takes_over_from_a_dead_holder() -> Result<()> {
    let (_server, fixture) = fixture("dead")?;
    // The last one waits, but only until the end of its period, which is shorter than the TTL.
    let calls: [&[&str]; 4] = [
        &["run", "-n", "plain"],
        &["run", "-n", "--slots", "1", "slot"],
        &["once", "-n", "--run", "1", "named"],
        &["once", "--every", "1s", "frequent"],
    ];
    let key = |call: &[&'static str]| call[call.len() - 1];
    let log = |call: &[&'static str]| format!("{}.next", key(call));
    let start_again = |call: &[&'static str]| fixture.start(&log(call), &[call, &["true"]].concat());
    // A drain that crashes must not keep the slots blocked either.
    let ttl = format!("{}s", TTL.get().as_secs());
    let drain = fixture.start("drain", &["hold", "--ttl", &ttl, "--slots", "1", "--drain", "drained"])?;
    drain.wait_for_text("holding every slot")?;
    crash(&drain)?;
    for call in calls {
        let holder = work(&fixture, "holder", call)?;
        wait_for_worker(&fixture, key(call), 0, TIMEOUT.get())?;
        wait_for_exit(&fixture, start_again(call)?, &log(call), 75).context("the holder was alive")?;
        crash(&holder)?;
    }
    // why: a holder only looks dead once its last renewal is older than its TTL
    thread::sleep(TTL.get().mul_f64(1.1));
    let calls: Vec<&[&str]> = [&calls[..], &[&["run", "-n", "--slots", "1", "drained"]]].concat();
    let next: Vec<Run> = calls.iter().copied().map(start_again).collect::<Result<_>>()?;
    for (call, run) in calls.into_iter().zip(next) {
        let stderr: String = wait_for_exit(&fixture, run, &log(call), 0)?;
        ensure!(stderr.contains("stopped renewing"), "{call:?} must report why it waits: {stderr}");
    }
    Ok(())
}

#[test]
fn jobs_are_recorded_and_locks_can_be_listed_and_broken() -> Result<()> {
    let (_server, fixture) = fixture("admin")?;
    for _ in 0..2 {
        fixture.assert_exit(0, ["once", "--run", "1", "job", "-c", r#"echo ran >>"$DIR/job""#])?;
    }
    assert_eq!(fixture.read("job"), "ran\n");
    fixture.assert_exit(0, ["runs", "job"])?;

    let holder = work(&fixture, "holder", &["run", "--reason", "a test", "Stuck"])?;
    let (_, token) = wait_for_worker(&fixture, "Stuck", 0, TIMEOUT.get())?;
    let listed: Vec<Value> = fixture.json(&["ls", "--json", "Stuck"])?;
    let shown: Vec<Value> = fixture.json(&["show", "--json", "Stuck"])?;
    for lines in [listed, shown] {
        let [lock] = &lines[..] else { anyhow::bail!("expected one lock: {lines:?}") };
        ensure!(lock["key"] == "Stuck" && lock["reason"] == "a test" && lock["pid"] == holder.id(), "{lock}");
        ensure!(lock["token"].to_string().trim_matches('"') == token.to_string(), "{lock}");
    }
    let (stdout, _) =
        fixture.assert_exit(0, ["break", "--token", &token.to_string(), "--reason", "it hangs", "Stuck"])?;
    ensure!(!stdout.contains("free within"), "these servers expire nothing: {stdout}");
    let log: String = wait_for_exit(&fixture, holder, "holder", 79)?;
    ensure!(!log.contains(test_cluster::minio::SECRET_ACCESS_KEY), "the secret was printed");
    wait_for_exit(&fixture, fixture.start("next", &["run", "Stuck", "true"])?, "next", 0)?;
    let (stdout, stderr) = fixture.assert_exit(1, ["show", "Stuck"])?;
    ensure!(format!("{stdout}{stderr}").contains("it hangs"), "{stdout}{stderr}");
    Ok(())
}
