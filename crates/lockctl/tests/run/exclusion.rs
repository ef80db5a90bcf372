//! The command, and all that it started, is dead before another has the lock: whoever was killed, stopped or cut off.

use std::{
    fs::{self, OpenOptions},
    io::Write,
    os::unix::fs::OpenOptionsExt,
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use rustix::{fs::OFlags, process::Signal};
use test_cluster::{Behaviour, Direction, Proxy, ZooKeeper, process::is_running, timing::TIMED_OUT};

use crate::fixture::{Place, Rival, Run, Scene, end, send, until};

/// A command with a child, an orphan, and a daemon in a session of its own. None of them ends when asked to.
pub(crate) const STUBBORN: &str = r#"
trap '' TERM HUP INT
cd "$DIR"
echo $$ >>pids
sh -c 'echo $$ >>pids; exec sleep 1000' &
(sh -c 'echo $$ >>pids; exec sleep 1001' &)
(setsid sh -c 'echo $$ >>pids; touch daemon; exec sleep 1002' >/dev/null 2>&1 &)
until [ -e daemon ] && [ "$(wc -l <pids)" = 4 ]; do sleep 0.01; done
touch ready
while :; do sleep 0.05; done
"#;

/// So long that a test which has to wait for its end fails.
pub(crate) const LONG: &str = "2m";

/// Short, and still long enough for a busy machine: what is left of it at the end grows with it.
const SHORT: &str = "10s";

/// Runs `script` under a short lease, and has it `fail`. Nothing of the command is alive when the next has the lock.
fn lose(scene: &Scene, script: &str, fail: impl FnOnce(&Run, &Rival) -> Result<()>) -> Result<String> {
    let run = scene.run(SHORT, script)?;
    let rival = scene.eager_rival();
    fail(&run, &rival)?;
    rival.wins()?;
    run.signal(Signal::CONT)?;
    run.ends(79)
}

#[test]
fn a_signal_ends_the_wait() -> Result<()> {
    let scene = Scene::new("waits")?;
    let holder = scene.run(LONG, STUBBORN)?;
    for (signal, code) in [
        (Signal::TERM, 143),
        (Signal::HUP, 129),
        (Signal::INT, 130),
        (Signal::QUIT, 131),
        (Signal::USR1, 138),
        (Signal::USR2, 140),
    ] {
        let mut command = scene.lockctl(["run", "-v", &scene.key, "--", "touch", "started"]);
        let waiting = command.current_dir(scene.dir.path()).spawn()?;
        until("lockctl to stand in the queue", || scene.has_queue())?;
        send(waiting.id(), signal)?;
        assert_eq!(end(waiting)?, Some(code));
        until("the queue to be empty", || Ok(!scene.has_queue()?))?;
    }
    // The place in the queue is gone, and so is the wish to run.
    let rival = scene.rival()?;
    holder.signal(Signal::KILL)?;
    rival.wins()?;
    assert!(!scene.dir.path().join("started").exists());
    Ok(())
}

#[test]
fn the_command_outlasts_a_signal() -> Result<()> {
    let script = r#"trap 'sleep 0.3; echo last words >"$DIR/words"; exit 7' TERM
        echo $$ >"$DIR/pids"; touch "$DIR/ready"; while :; do sleep 0.05; done"#;
    for is_sent_to_the_keeper in [false, true] {
        let scene = Scene::new("runs")?;
        let run = scene.run(LONG, script)?;
        let rival = scene.rival()?;
        if is_sent_to_the_keeper {
            send(run.keeper()?, Signal::TERM)?;
        }
        run.signal(Signal::TERM)?;
        rival.wins()?;
        assert_eq!(scene.read("words"), "last words\n");
        run.ends(7)?;
    }
    Ok(())
}

#[test]
fn killed_lockctl_leaves_nothing() -> Result<()> {
    let hidden = r#"echo $$ >"$0/pids"; touch "$0/ready"; while :; do sleep 0.05; done"#;
    // As a program that is "setuid": no signal when its parent dies, and an environment that tells nothing.
    let setuid = format!(r#"exec setpriv --pdeathsig clear env -i sh -c '{hidden}' "$DIR""#);
    let outside_the_group = format!(r#"env -i setsid sh -c '{hidden}' "$DIR" & sleep 1001"#);
    for script in [STUBBORN, &setuid, &outside_the_group] {
        let scene = Scene::new("killed")?;
        let run = scene.run(LONG, script)?;
        let (rival, killed) = (scene.rival()?, Instant::now());
        run.signal(Signal::KILL)?;
        let after = rival.wins()?.duration_since(killed);
        // why: the lease of two minutes would end much later; this is no measure of speed
        assert!(after < Duration::from_secs(20), "{TIMED_OUT} {after:?}: {script}");
    }
    Ok(())
}

#[test]
fn a_killed_keeper_ends_the_command() -> Result<()> {
    let said = lose(&Scene::new("keeper")?, STUBBORN, |run, _| send(run.keeper()?, Signal::KILL))?;
    assert!(said.contains("killed") && said.contains("was lost"), "{said}");
    Ok(())
}

#[test]
fn a_warned_command_ends_by_itself() -> Result<()> {
    let scene = Scene::new("warned")?;
    let script = r#"trap 'echo saved >"$DIR/words"; exit 0' TERM
        echo $$ >"$DIR/pids"; touch "$DIR/ready"; while :; do sleep 0.05; done"#;
    lose(&scene, script, |run, _| send(run.keeper()?, Signal::STOP))?;
    assert_eq!(scene.read("words"), "saved\n");
    Ok(())
}

#[test]
fn a_stopped_keeper_ends_the_command() -> Result<()> {
    let mut keeper = 0;
    lose(&Scene::new("stopped-keeper")?, STUBBORN, |run, _| {
        keeper = run.keeper()?;
        send(keeper, Signal::STOP)
    })?;
    until("the stopped keeper to be gone", || Ok(!is_running(keeper)))
}

#[test]
fn a_cut_network_ends_the_command() -> Result<()> {
    let (scene, proxy) = behind_proxy("cut")?;
    lose(&scene, STUBBORN, |_, _| {
        proxy.set(Direction::ToServer, Behaviour::Swallow);
        Ok(())
    })?;
    Ok(())
}

fn behind_proxy(key: &str) -> Result<(Scene, Proxy)> {
    let mut scene = Scene::new(key)?;
    let proxy = Proxy::start(scene.redis.address())?;
    scene.url = format!("redis://{}", proxy.address());
    Ok((scene, proxy))
}

#[test]
fn stopped_lockctl_keeps_the_lock() -> Result<()> {
    let (scene, proxy) = behind_proxy("stopped")?;
    lose(&scene, STUBBORN, |run, rival| {
        run.signal(Signal::STOP)?;
        // why: that a lease is renewed shows only when it would have ended
        thread::sleep(Duration::from_secs(12));
        assert!(!rival.has_lock(), "the keeper renews it");
        proxy.set(Direction::ToServer, Behaviour::Swallow);
        Ok(())
    })?;
    Ok(())
}

#[test]
fn stopped_lockctl_goes_on_later() -> Result<()> {
    sleep_past_a_lease("went-on", |_| Ok(()))
}

#[test]
fn lockctl_survives_a_full_pipe() -> Result<()> {
    // As after many hours: the pipe of the keeper is full, here of empty lines.
    sleep_past_a_lease("missed", |run| {
        let pipe = format!("/proc/{}/fd/1", run.keeper()?);
        let mut pipe =
            OpenOptions::new().write(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(pipe)?;
        while pipe.write(&[b'\n'; 512]).is_ok() {}
        while pipe.write(b"\n").is_ok() {}
        Ok(())
    })
}

fn sleep_past_a_lease(key: &str, meanwhile: impl FnOnce(&Run) -> Result<()>) -> Result<()> {
    let scene = Scene::new(key)?;
    let script = r#"echo $$ >"$DIR/pids"; touch "$DIR/ready"; until [ -e "$DIR/go" ]; do sleep 0.05; done"#;
    let run = scene.run("5s", script)?;
    run.signal(Signal::STOP)?;
    meanwhile(&run)?;
    // why: only a deadline that has passed can be mistaken for the latest
    thread::sleep(Duration::from_secs(8));
    run.signal(Signal::CONT)?;
    // why: what lockctl does wrong it does at once
    thread::sleep(Duration::from_secs(1));
    fs::write(scene.dir.path().join("go"), "")?;
    run.ends(0).map(drop)
}

#[test]
fn a_shorter_grant_is_enough() -> Result<()> {
    let zookeeper = ZooKeeper::builder().config("maxSessionTimeout", "10000").start()?;
    let place = Place::new("granted", format!("zk://{}", zookeeper.address()))?;
    // A tenth of this is longer than the session that is granted.
    let run = place.run("5m", r#"touch "$DIR/ready"; sleep 5"#)?;
    run.ends(0).map(drop)
}

#[test]
fn guard_and_keeper_killed_together() -> Result<()> {
    let scene = Scene::new("both")?;
    let script = r#"echo $$ >"$DIR/pids"; touch "$DIR/ready"; trap '' TERM; while :; do sleep 0.05; done"#;
    let run = scene.run(SHORT, script)?;
    let (rival, keeper) = (scene.eager_rival(), run.keeper()?);
    send(keeper, Signal::KILL)?;
    run.signal(Signal::KILL)?;
    rival.wins()?;
    Ok(())
}

#[test]
fn the_command_ends_after_a_suspend() -> Result<()> {
    let scene = Scene::new("slept")?;
    let run = scene.run(SHORT, STUBBORN)?;
    let rival = scene.eager_rival();
    let ids: Vec<u32> = scene.read("pids").lines().map(|id| id.parse()).collect::<Result<_, _>>()?;
    // All stand still, as in a machine that is suspended, and the rival is on another one.
    let all = [vec![run.keeper()?, run.id()], ids.clone()].concat();
    all.iter().try_for_each(|id| send(*id, Signal::STOP))?;
    until("the rival to get the lock", || Ok(rival.has_lock()))?;
    // Whoever wakes first ends the others.
    all.iter().for_each(|id| drop(send(*id, Signal::CONT)));
    run.ends(79)?;
    let left: Vec<_> = ids.into_iter().filter(|id| is_running(*id)).collect();
    assert!(left.is_empty(), "{left:?}");
    Ok(())
}
