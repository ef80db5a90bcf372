//! `--slots`: a limited number of commands run concurrently, each with its own slot number.

use std::{
    fs,
    sync::mpsc::{self, Receiver},
    thread,
};

use anyhow::{Result, ensure};
use lock_any::{Address, BlockingLocker, Options, blocking::BlockingMultiPermit};
use rustix::process::Signal;
use serde_json::Value;

use crate::{
    files,
    fixture::{Fixture, RedisFixture, run, wait_for_exit, wait_until},
    once::on_each_backend,
};

/// Runs eight commands on three slots. Each fails if its slot is already in use. The first three run concurrently.
fn share_slots(fixture: &Fixture) -> Result<()> {
    let script = r#"cd "$DIR"; mkdir slot$LOCK_SLOT; echo "$LOCK_KEY" >used$LOCK_SLOT
        until [ -e used0 -a -e used1 -a -e used2 ]; do [ -d "$DIR" ]; sleep 0.01; done
        sleep 0.05; rmdir slot$LOCK_SLOT"#;
    let start =
        || fixture.lockctl(["run", "--slots", "3", &fixture.key, "-c", &format!("set -e; {script}")]).spawn();
    let children = (0..8).map(|_| start()).collect::<Result<Vec<_>, _>>()?;
    for lockctl in children {
        assert_eq!(wait_for_exit(lockctl)?, Some(0), "two commands must not share a slot");
    }
    let used: Vec<_> = (0..8).map(|slot| fixture.read(&format!("used{slot}"))).collect();
    let (all, others) = used.split_at(3);
    ensure!(others.iter().all(String::is_empty), "there are three slots: {used:?}");
    ensure!(all.iter().all(|key| key.trim() == fixture.key), "eight commands need all three: {used:?}");
    Ok(())
}

#[test]
fn each_slot_runs_one_command_at_a_time() -> Result<()> {
    on_each_backend("slots", share_slots)
}

#[test]
fn killed_lockctl_frees_its_slot() -> Result<()> {
    let fixture = RedisFixture::new("killed-slot")?;
    let script = r#"echo $$ >>"$DIR/pids"; touch "$DIR/slot$LOCK_SLOT" "$DIR/ready"; sleep 1000"#;
    let args = ["run", "--ttl", "10m", "--slots", "2", &fixture.key, "-c", script];
    let killed = fixture.start_until_ready(&args)?;
    let _other = fixture.start_until_ready(&args)?;
    for slot in ["slot0", "slot1"] {
        fixture.wait_for(slot)?;
    }
    let (code, _, stderr) = run(&mut fixture.lockctl(["run", "-n", "--slots", "2", &fixture.key, "true"]))?;
    assert!(code == 75 && stderr.contains("no slot is free (--slots 2)"), "{code}: {stderr}");

    killed.signal(Signal::KILL)?;
    let report = fixture.dir.path().join("report");
    let args = ["run", "--wait", "20", "--slots", "2", "--report"].map(str::to_owned).into_iter();
    let args = args.chain([report.display().to_string(), fixture.key.clone(), "true".to_owned()]);
    fixture.assert_exit(0, args)?;
    let report = fixture.read("report");
    assert!(report.contains(r#""slot":0"#) || report.contains(r#""slot":1"#), "{report}");
    Ok(())
}

/// Runs until the file `go` exists.
const UNTIL_GO: &str =
    r#"touch "$DIR/ready"; until [ -e "$DIR/go" ]; do [ -d "$DIR" ] || exit; sleep 0.05; done"#;

#[test]
fn slot_limit_depends_on_the_backend() -> Result<()> {
    let redis = RedisFixture::new("limit")?;
    let (_locks, files) = files::fixture("limit")?;
    for (fixture, limit) in [(&*redis, 10_000), (&files, 64)] {
        fixture.assert_exit(0, ["run", "--slots", &limit.to_string(), &fixture.key, "true"])?;
        let above = (limit + 1).to_string();
        for args in
            [&["run", "--slots", &above, "k", "true"][..], &["hold", "--slots", &above, "--drain", "k"]]
        {
            let (_, stderr) = fixture.assert_exit(64, args)?;
            ensure!(stderr.contains(&format!("at most {limit} permits")), "{stderr}");
        }
    }
    Ok(())
}

#[test]
fn operator_commands_find_the_slots() -> Result<()> {
    let fixture = RedisFixture::new("pool")?;
    let key: &str = &fixture.key;
    let first = format!("{key}#permit0");
    let far = format!("{key}#permit700");
    let _job = fixture.start_until_ready(&["run", "--slots", "1", key, "-c", UNTIL_GO])?;
    let far_holder = fixture.start("far", &["hold", &far])?;
    far_holder.wait_for_text("holding")?;

    let slots: Vec<Value> = fixture.json(&["show", "--json", key])?;
    ensure!(slots.len() == 2 && slots[0]["key"] == first && slots[1]["slot"] == 700, "{slots:?}");
    ensure!(fixture.assert_exit(0, ["show", key])?.0.contains(&far));
    let busy: [&str; 6] = ["run", "-n", "--slots", "1", key, "true"];
    ensure!(fixture.assert_exit(75, busy)?.1.contains("it is held by sh on"));
    let (stdout, stderr) = fixture.assert_exit(64, ["break", key])?;
    ensure!(
        stdout.contains(&far) && stderr.contains(&format!("`lockctl break {first}`")),
        "{stdout}{stderr}"
    );
    fixture.assert_exit(75, ["break", "--token", "7", key])?;
    let (stdout, _) = fixture.assert_exit(0, ["break", "--token", &slots[1]["token"].to_string(), key])?;
    ensure!(stdout.contains(&format!("{far:?} was broken")), "{stdout}");
    Ok(())
}

#[test]
fn a_hold_that_would_not_stop_the_jobs_is_rejected() -> Result<()> {
    on_each_backend("mixed", |fixture| {
        let key: &str = &fixture.key;
        let plain = fixture.start("plain", &["hold", key])?;
        plain.wait_for_text("holding")?;
        let (_, stderr) =
            fixture.assert_exit(64, ["run", "--slots", "2", key, "-c", r#"touch "$DIR/ran""#])?;
        ensure!(stderr.contains("--drain") && !fixture.dir.path().join("ran").exists(), "{stderr}");

        let job = fixture.start("job", &["hold", &format!("{key}#permit2")])?;
        job.wait_for_text("holding")?;
        ensure!(fixture.assert_exit(0, ["show", key])?.1.contains("both with and without --slots"));
        plain.signal(Signal::INT)?;
        plain.assert_exit(0)?;
        for args in [&["hold", key][..], &["hold", "--slots", "2", "--drain", key]] {
            let (_, stderr) = fixture.assert_exit(64, args)?;
            ensure!(stderr.contains("at least 3") && !stderr.contains("holding every"), "{stderr}");
        }
        Ok(())
    })
}

#[test]
fn drain_takes_priority_over_waiting_jobs() -> Result<()> {
    drain(&*RedisFixture::new("drain")?)?;
    let (_locks, fixture) = files::fixture("drain")?;
    drain(&fixture)
}

fn drain(fixture: &Fixture) -> Result<()> {
    let key: &str = &fixture.key;
    let job = fixture.start_until_ready(&["run", "--slots", "1", key, "-c", UNTIL_GO])?;
    let backlog =
        fixture.start("backlog", &["run", "-v", "--slots", "1", key, "-c", r#"touch "$DIR/ran""#])?;
    backlog.wait_for_text("waiting for")?;
    let (_, stderr) = fixture.assert_exit(75, ["hold", "-n", "--slots", "1", "--drain", key])?;
    ensure!(stderr.contains("(slot 0)"), "{stderr}");

    let drain = fixture.start("drain", &["hold", "--slots", "3", "--drain", key])?;
    drain.wait_for_text("holding 2 of 3 slots; still in use: 0")?;
    let second = fixture.start("second", &["hold", "--slots", "3", "--drain", key])?;
    second.wait_for_text("waiting for another drain")?;
    second.signal(Signal::TERM)?;
    second.assert_exit(143)?;

    fs::write(fixture.dir.path().join("go"), "")?;
    job.assert_exit(0)?;
    drain.wait_for_text("holding every slot")?;
    ensure!(!fixture.dir.path().join("ran").exists(), "a waiting job started during the drain");
    drain.signal(Signal::INT)?;
    drain.assert_exit(0)?;
    backlog.assert_exit(0).map(drop)
}

#[test]
fn drain_that_loses_its_gate_releases_its_slots() -> Result<()> {
    let fixture = RedisFixture::new("drain-lost")?;
    let key: &str = &fixture.key;
    let _job = fixture.start_until_ready(&["run", "--slots", "1", key, "-c", UNTIL_GO])?;
    let ttl = format!("{}ms", test_cluster::Scaled::from_secs(5).get().as_millis());
    let drain = fixture.start("drain", &["hold", "--ttl", &ttl, "--slots", "2", "--drain", key])?;
    drain.wait_for_text("holding 1 of 2 slots")?;
    let gate =
        fixture.json(&["ls", "--json"])?.into_iter().find(|holder| holder["key"] == *format!("{key}#drain"));
    let token = gate.expect("the drain holds its gate")["token"].to_string();
    fixture.assert_exit(0, ["break", "--token", &token, &format!("{key}#drain")])?;
    drain.assert_exit(79)?;
    ensure!(fixture.read("drain").contains("start the drain again"));
    fixture.assert_exit(0, ["run", "-n", "--slots", "2", key, "true"]).map(drop)
}

/// Starts threads that each acquire two of two permits, and then hold them until the receiver takes them.
fn request_two(fixture: &Fixture, jobs: usize) -> Result<Receiver<BlockingMultiPermit>> {
    let (sender, granted) = mpsc::sync_channel(0);
    for _ in 0..jobs {
        let locks = BlockingLocker::connect(Address::new(&fixture.url)?.connect(Options::default()))?;
        let (permits, sender) = (locks.permits(&fixture.key, 2), sender.clone());
        thread::spawn(move || drop(sender.send(permits.acquire_many(2).expect("the server responds"))));
    }
    Ok(granted)
}

#[test]
fn drain_only_waits_for_one_request_for_several_permits() -> Result<()> {
    let fixture = RedisFixture::new("drain-several")?;
    let key: &str = &fixture.key;
    let job = fixture.start_until_ready(&["run", "--slots", "1", key, "-c", UNTIL_GO])?;
    let granted = request_two(&fixture, 3)?;
    wait_until("the first request to hold the gate", || is_gate_held(&fixture))?;
    ensure!(fixture.assert_exit(0, ["show", key])?.0.contains("waiting for more"));
    let drain = fixture.start("drain", &["hold", "--slots", "2", "--drain", key])?;
    drain.wait_for_text("waiting for a job that is acquiring several slots")?;
    fs::write(fixture.dir.path().join("go"), "")?;
    job.assert_exit(0)?;
    granted.recv()?.release()?;
    drain.wait_for_text("holding every slot")?;
    drain.signal(Signal::INT)?;
    drain.assert_exit(0)?;
    ensure!(granted.iter().count() == 2, "the other requests must be served after the drain");
    Ok(())
}

#[test]
fn job_does_not_mistake_a_request_for_several_permits_for_a_drain() -> Result<()> {
    let (_locks, fixture) = files::fixture("several")?;
    let job = fixture.start_until_ready(&["run", "--slots", "1", &fixture.key, "-c", UNTIL_GO])?;
    let granted = request_two(&fixture, 1)?;
    wait_until("the request to hold the gate", || is_gate_held(&fixture))?;
    fixture.assert_exit(0, ["run", "-n", "--slots", "3", &fixture.key, "true"])?;
    fs::write(fixture.dir.path().join("go"), "")?;
    job.assert_exit(0)?;
    Ok(granted.recv()?.release()?)
}

fn is_gate_held(fixture: &Fixture) -> Result<bool> {
    let key = format!("{}#drain", fixture.key);
    Ok(fixture.json(&["ls", "--json"])?.iter().any(|holder| holder["key"] == *key))
}
