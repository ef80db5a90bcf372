//! Kills lockctl's processes at many points during startup. The next client must acquire the lock soon, and the
//! command's processes must be dead by then.

use std::{process::Stdio, thread, time::Duration};

use anyhow::{Context, Result};
use rustix::process::Signal;
use test_cluster::eventually;

use crate::fixture::{Fixture, RedisFixture, TIMEOUT, children_of, send_signal, wait_for_exit};

/// Starts child processes immediately, so that there is something for lockctl to miss.
const SPAWNS_CHILDREN: &str = r#"(setsid sleep 1000 &) ; sleep 1001 & while :; do sleep 0.001; done"#;

/// Returns how many different delays to test. `LOCKCTL_MOMENTS` overrides the default.
fn step_count() -> u64 {
    std::env::var("LOCKCTL_MOMENTS").ok().and_then(|number| number.parse().ok()).unwrap_or(20)
}

/// Sleeps for a delay that grows in small steps, from the start of lockctl until after the start of the command.
fn pause(step: u64) {
    // why: the test varies this delay, and no assertion depends on it
    thread::sleep(Duration::from_micros(step * 1700 % 50_000));
}

#[test]
fn lockctl_can_be_killed_at_any_time() -> Result<()> {
    let fixture = RedisFixture::new("moment")?;
    kill_at_many_points(&fixture)
}

/// Kills lockctl after each delay, and checks that the next client acquires the lock with no process left alive.
pub(crate) fn kill_at_many_points(fixture: &Fixture) -> Result<()> {
    for step in 0..step_count() {
        let mut command =
            fixture.lockctl(["run", "-q", "--ttl", "10m", &fixture.key, "--", "sh", "-c", SPAWNS_CHILDREN]);
        let mut lockctl = command.stderr(Stdio::null()).spawn()?;
        pause(step);
        lockctl.kill()?;
        lockctl.wait()?;
        fixture.assert_next_can_acquire().with_context(|| format!("step {step}"))?;
    }
    Ok(())
}

#[test]
fn sigterm_can_arrive_at_any_time() -> Result<()> {
    let fixture = RedisFixture::new("asked")?;
    for step in 0..step_count() {
        let mut command =
            fixture.lockctl(["run", "-q", "--ttl", "10m", &fixture.key, "--", "sh", "-c", SPAWNS_CHILDREN]);
        let lockctl = command.stderr(Stdio::null()).spawn()?;
        pause(step);
        send_signal(lockctl.id(), Signal::TERM)?;
        // Until lockctl has installed its handlers, the signal simply kills it, or the `setsid` that starts it.
        wait_for_exit(lockctl)?;
        fixture.assert_next_can_acquire().with_context(|| format!("step {step}"))?;
    }
    Ok(())
}

#[test]
fn keeper_can_be_killed_at_any_time() -> Result<()> {
    // Each case has to wait for a lease to expire, so they run concurrently.
    let threads: Vec<_> = (0..5).map(|step| thread::spawn(move || kill_keeper(step * 4))).collect();
    threads.into_iter().try_for_each(|thread| thread.join().expect("the thread panicked"))
}

fn kill_keeper(step: u64) -> Result<()> {
    let fixture = RedisFixture::new(&format!("keepers-moment-{step}"))?;
    let mut command =
        fixture.lockctl(["run", "-q", "--ttl", "10s", &fixture.key, "--", "sh", "-c", SPAWNS_CHILDREN]);
    let lockctl = command.stderr(Stdio::null()).spawn()?;
    let keeper = eventually("the keeper to start", TIMEOUT.get(), || {
        children_of(lockctl.id()).first().copied().context("lockctl has no child")
    })?;
    pause(step);
    send_signal(keeper, Signal::KILL)?;
    fixture.assert_next_can_acquire().with_context(|| format!("step {step}"))?;
    wait_for_exit(lockctl).map(drop)
}
