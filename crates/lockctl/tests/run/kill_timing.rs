//! Whatever is killed at whatever moment: nothing is alive when the next has the lock, and the next has it soon.

use std::{process::Stdio, thread, time::Duration};

use anyhow::{Context, Result};
use rustix::process::Signal;
use test_cluster::eventually;

use crate::fixture::{Place, SOON, Scene, children_of, end, send};

/// Begins with children at once, so that there is something to miss.
const BUSY: &str = r#"(setsid sleep 1000 &) ; sleep 1001 & while :; do sleep 0.001; done"#;

/// How many moments: `LOCKCTL_MOMENTS` says another number.
fn moments() -> u64 {
    std::env::var("LOCKCTL_MOMENTS").ok().and_then(|number| number.parse().ok()).unwrap_or(20)
}

/// From the start of lockctl to some time after that of the command, in small steps.
fn pause(moment: u64) {
    // why: the moment is the subject of the test; no assertion depends on it
    thread::sleep(Duration::from_micros(moment * 1700 % 50_000));
}

#[test]
fn lockctl_may_be_killed_anytime() -> Result<()> {
    let scene = Scene::new("moment")?;
    kill_often(&scene)
}

/// Kills lockctl at many moments, and looks each time that the next gets the lock, with nothing alive.
pub(crate) fn kill_often(place: &Place) -> Result<()> {
    for moment in 0..moments() {
        let mut command = place.lockctl(["run", "-q", "--ttl", "10m", &place.key, "--", "sh", "-c", BUSY]);
        let mut lockctl = command.stderr(Stdio::null()).spawn()?;
        pause(moment);
        lockctl.kill()?;
        lockctl.wait()?;
        place.next_has_it().with_context(|| format!("moment {moment}"))?;
    }
    Ok(())
}

#[test]
fn a_signal_may_come_anytime() -> Result<()> {
    let scene = Scene::new("asked")?;
    for moment in 0..moments() {
        let mut command = scene.lockctl(["run", "-q", "--ttl", "10m", &scene.key, "--", "sh", "-c", BUSY]);
        let lockctl = command.stderr(Stdio::null()).spawn()?;
        pause(moment);
        send(lockctl.id(), Signal::TERM)?;
        // Before it has begun to listen the signal ends it as any program, or `setsid`, by which it is started.
        end(lockctl)?;
        scene.next_has_it().with_context(|| format!("moment {moment}"))?;
    }
    Ok(())
}

#[test]
fn a_keeper_may_be_killed_anytime() -> Result<()> {
    // Each takes as long as a lease, so they run side by side.
    let killed: Vec<_> = (0..5).map(|moment| thread::spawn(move || kill_keeper(moment * 4))).collect();
    killed.into_iter().try_for_each(|killed| killed.join().expect("it does not panic"))
}

fn kill_keeper(moment: u64) -> Result<()> {
    let scene = Scene::new(&format!("keepers-moment-{moment}"))?;
    let mut command = scene.lockctl(["run", "-q", "--ttl", "10s", &scene.key, "--", "sh", "-c", BUSY]);
    let lockctl = command.stderr(Stdio::null()).spawn()?;
    let keeper = eventually("a keeper to begin", SOON.get(), || {
        children_of(lockctl.id()).first().copied().context("there is none")
    })?;
    pause(moment);
    send(keeper, Signal::KILL)?;
    scene.next_has_it().with_context(|| format!("moment {moment}"))?;
    end(lockctl).map(drop)
}
