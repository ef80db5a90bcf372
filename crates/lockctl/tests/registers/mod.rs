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
    fixture::{Place, Run, SOON, send},
};

/// The TTL of the holders. A sixth of it is their request timeout, which has to outlast a stall of the machine. The
/// other calls keep the default TTL, which already has the longest request timeout that `lockctl` uses.
const TTL: Scaled = Scaled::from_secs(24);

/// Logs its name (`$1`) and token to the file of its key (`$0`), and then works until it is killed. The kernel's file
/// lock detects a second holder.
const WORK: &str = r#"exec 9>"$DIR/$0.work"; flock -n 9 || echo "OVERLAP 0" >>"$DIR/$0"
    echo "$1 $LOCK_FENCING_TOKEN" >>"$DIR/$0"; exec sleep 1000"#;

/// Returns the server that the running tests share, and a place on it.
pub(crate) fn place(key: &str) -> Result<(Arc<dyn Cluster>, Place)> {
    static SHARED: Mutex<Option<Weak<dyn Cluster>>> = Mutex::new(None);
    let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
    let server: Arc<dyn Cluster> = match shared.as_ref().and_then(Weak::upgrade) {
        Some(server) => server,
        None => (KIND.start)(1)?.into(),
    };
    *shared = Some(Arc::downgrade(&server));
    let url: String = server.url().unwrap_or_else(|| (KIND.url)(server.at(0).address().port()));
    Ok((server, Place::new(key, url)?))
}

/// Starts `lockctl` with `words`, which end with the key, to do [`WORK`] as the process `name`.
fn work(place: &Place, name: &str, words: &[&str]) -> Result<Run> {
    let (key, ttl): (&str, String) = (words[words.len() - 1], format!("{}s", TTL.get().as_secs()));
    place.start(name, &[words, &["-v", "--ttl", &ttl, "--", "sh", "-c", WORK, key, name]].concat())
}

/// Returns the names and tokens of the processes that have started to work under `key`.
fn workers(place: &Place, key: &str) -> Vec<(String, u64)> {
    let worker = |line: &str| {
        line.split_once(' ').and_then(|(name, token)| Some((name.to_owned(), token.parse().ok()?)))
    };
    place.read(key).lines().filter_map(worker).collect()
}

fn wait_for_worker(place: &Place, key: &str, index: usize, bound: Duration) -> Result<(String, u64)> {
    let worker: (String, u64) = eventually(&format!("worker {index} of {key}"), bound, || {
        workers(place, key).get(index).cloned().context("it has not started")
    })?;
    ensure!(worker.0 != "OVERLAP", "two commands ran at the same time: {}", place.read(key));
    Ok(worker)
}

/// Kills `lockctl`, its keeper and its command so that none of them can release the lock, like a power failure.
fn crash(run: &Run) -> Result<()> {
    let keeper: u32 = run.keeper()?;
    run.signal(Signal::STOP)?;
    send(keeper, Signal::KILL)?;
    run.signal(Signal::KILL)
}

/// Waits for `run` to exit with `code`, and returns its `log`. An error quotes the log, so that a request that timed
/// out is recognized as a timeout.
fn exits(place: &Place, run: Run, log: &str, code: i32) -> Result<String> {
    let exited: Result<()> = eventually("lockctl to exit", TTL.get() + SOON.get(), || {
        ensure!(!is_running(run.id()), "it is still running");
        Ok(())
    });
    exited.and_then(|()| run.ends(code)).with_context(|| format!("{log}: {}", place.read(log)))?;
    Ok(place.read(log))
}

#[test]
fn a_waiter_takes_over_from_a_killed_holder_and_none_overlap() -> Result<()> {
    let (_server, place) = place("three")?;
    let start = |name: &str| work(&place, name, &["run", "three"]);
    let runs: [Run; 3] = [start("0")?, start("1")?, start("2")?];
    let run_of = |(name, _): &(String, u64)| anyhow::Ok(&runs[name.parse::<usize>()?]);
    let first: (String, u64) = wait_for_worker(&place, "three", 0, SOON.get())?;
    for name in ["0", "1", "2"].into_iter().filter(|name| *name != first.0) {
        place.wait_for_text(name, "waiting for")?;
    }
    // why: the waiters must leave a live holder alone after they have watched it for more than a TTL
    thread::sleep(TTL.get().mul_f64(1.2));
    ensure!(workers(&place, "three").len() == 1, "{}{}", place.read("three"), place.read(&first.0));

    crash(run_of(&first)?)?;
    let second: (String, u64) = wait_for_worker(&place, "three", 1, 2 * TTL.get())?;
    run_of(&second)?.signal(Signal::TERM)?;
    let third: (String, u64) = wait_for_worker(&place, "three", 2, SOON.get())?;
    ensure!(first.1 < second.1 && second.1 < third.1, "tokens must increase: {}", place.read("three"));
    Ok(())
}

/// Cron starts a new process each time, which has never watched the lock.
#[test]
fn a_call_that_does_not_wait_takes_over_from_a_dead_holder() -> Result<()> {
    let (_server, place) = place("dead")?;
    // The last one waits, but only until the end of its period, which is shorter than the TTL.
    let calls: [&[&str]; 4] = [
        &["run", "-n", "plain"],
        &["run", "-n", "--slots", "1", "slot"],
        &["once", "-n", "--run", "1", "named"],
        &["once", "--every", "1s", "frequent"],
    ];
    let key = |call: &[&'static str]| call[call.len() - 1];
    let log = |call: &[&'static str]| format!("{}.next", key(call));
    let again = |call: &[&'static str]| place.start(&log(call), &[call, &["true"]].concat());
    // A drain that crashes must not keep the slots blocked either.
    let ttl: String = format!("{}s", TTL.get().as_secs());
    let drain: Run = place.start("drain", &["hold", "--ttl", &ttl, "--slots", "1", "--drain", "drained"])?;
    place.wait_for_text("drain", "holding every slot")?;
    crash(&drain)?;
    for call in calls {
        let holder: Run = work(&place, "holder", call)?;
        wait_for_worker(&place, key(call), 0, SOON.get())?;
        exits(&place, again(call)?, &log(call), 75).context("the holder was alive")?;
        crash(&holder)?;
    }
    // why: a holder only looks dead once its last renewal is older than its TTL
    thread::sleep(TTL.get().mul_f64(1.1));
    let calls: Vec<&[&str]> = [&calls[..], &[&["run", "-n", "--slots", "1", "drained"]]].concat();
    let next: Vec<Run> = calls.iter().copied().map(again).collect::<Result<_>>()?;
    for (call, run) in calls.into_iter().zip(next) {
        let said: String = exits(&place, run, &log(call), 0)?;
        ensure!(said.contains("stopped renewing"), "{call:?} must say why it waits: {said}");
    }
    Ok(())
}

#[test]
fn jobs_are_recorded_and_locks_can_be_listed_and_broken() -> Result<()> {
    let (_server, place) = place("admin")?;
    for _ in 0..2 {
        place.ends(0, ["once", "--run", "1", "job", "-c", r#"echo ran >>"$DIR/job""#])?;
    }
    assert_eq!(place.read("job"), "ran\n");
    place.ends(0, ["runs", "job"])?;

    let holder: Run = work(&place, "holder", &["run", "--reason", "a test", "Stuck"])?;
    let (_, token) = wait_for_worker(&place, "Stuck", 0, SOON.get())?;
    let listed: Vec<Value> = place.json(&["ls", "--json", "Stuck"])?;
    let shown: Vec<Value> = place.json(&["show", "--json", "Stuck"])?;
    for lines in [listed, shown] {
        let [lock] = &lines[..] else { anyhow::bail!("expected one lock: {lines:?}") };
        ensure!(lock["key"] == "Stuck" && lock["reason"] == "a test" && lock["pid"] == holder.id(), "{lock}");
        ensure!(lock["token"].to_string().trim_matches('"') == token.to_string(), "{lock}");
    }
    place.ends(0, ["break", "--token", &token.to_string(), "--reason", "it hangs", "Stuck"])?;
    let log: String = exits(&place, holder, "holder", 79)?;
    ensure!(!log.contains(test_cluster::minio::SECRET_ACCESS_KEY), "the secret was printed");
    exits(&place, place.start("next", &["run", "Stuck", "true"])?, "next", 0)?;
    let (out, said) = place.ends(1, ["show", "Stuck"])?;
    ensure!(format!("{out}{said}").contains("it hangs"), "{out}{said}");
    Ok(())
}
