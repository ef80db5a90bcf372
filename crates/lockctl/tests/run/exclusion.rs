//! The command and its descendants are dead before another client acquires the lock, whichever process is killed,
//! stopped or partitioned.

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

use crate::fixture::{Contender, Fixture, RedisFixture, Run, send_signal, wait_for_exit, wait_until};

/// A command with a child, an orphan, and a daemon in its own session. All of them ignore termination signals.
pub(crate) const IGNORES_SIGNALS: &str = r#"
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

/// Long enough that a test fails if it has to wait for the lease to expire.
pub(crate) const LONG_TTL: &str = "2m";

/// Short, but long enough for a busy machine, because the margin for killing the command is proportional to it.
const SHORT_TTL: &str = "10s";

/// Runs `script` with a short TTL and injects a fault. Checks that all of the command's processes are dead when the
/// next client acquires the lock, and returns lockctl's standard error.
fn assert_lock_is_lost(
    fixture: &RedisFixture,
    script: &str,
    inject_fault: impl FnOnce(&Run, &Contender) -> Result<()>,
) -> Result<String> {
    let run = fixture.run(SHORT_TTL, script)?;
    let contender = fixture.polling_contender();
    inject_fault(&run, &contender)?;
    contender.assert_acquires()?;
    run.signal(Signal::CONT)?;
    run.assert_exit(79)
}

#[test]
fn signal_cancels_the_wait_for_the_lock() -> Result<()> {
    let fixture = RedisFixture::new("waits")?;
    let holder = fixture.run(LONG_TTL, IGNORES_SIGNALS)?;
    for (signal, code) in [
        (Signal::TERM, 143),
        (Signal::HUP, 129),
        (Signal::INT, 130),
        (Signal::QUIT, 131),
        (Signal::USR1, 138),
        (Signal::USR2, 140),
    ] {
        let mut command = fixture.lockctl(["run", "-v", &fixture.key, "--", "touch", "started"]);
        let waiter = command.current_dir(fixture.dir.path()).spawn()?;
        wait_until("lockctl to join the queue", || fixture.has_queue())?;
        send_signal(waiter.id(), signal)?;
        assert_eq!(wait_for_exit(waiter)?, Some(code));
        wait_until("the queue to be empty", || Ok(!fixture.has_queue()?))?;
    }
    // The waiters have left the queue, and must not start their commands once the lock is free.
    let contender = fixture.contender()?;
    holder.signal(Signal::KILL)?;
    contender.assert_acquires()?;
    assert!(!fixture.dir.path().join("started").exists());
    Ok(())
}

#[test]
fn lock_is_held_while_the_command_handles_sigterm() -> Result<()> {
    let script = r#"trap 'sleep 0.3; echo last words >"$DIR/words"; exit 7' TERM
        echo $$ >"$DIR/pids"; touch "$DIR/ready"; while :; do sleep 0.05; done"#;
    for is_sent_to_the_keeper in [false, true] {
        let fixture = RedisFixture::new("runs")?;
        let run = fixture.run(LONG_TTL, script)?;
        let contender = fixture.contender()?;
        if is_sent_to_the_keeper {
            send_signal(run.keeper()?, Signal::TERM)?;
        }
        run.signal(Signal::TERM)?;
        contender.assert_acquires()?;
        assert_eq!(fixture.read("words"), "last words\n");
        run.assert_exit(7)?;
    }
    Ok(())
}

#[test]
fn killing_lockctl_kills_all_descendants_and_releases_the_lock() -> Result<()> {
    let hidden = r#"echo $$ >"$0/pids"; touch "$0/ready"; while :; do sleep 0.05; done"#;
    // Imitates a setuid program: it gets no signal when its parent dies, and its environment reveals nothing.
    let setuid = format!(r#"exec setpriv --pdeathsig clear env -i sh -c '{hidden}' "$DIR""#);
    let outside_the_group = format!(r#"env -i setsid sh -c '{hidden}' "$DIR" & sleep 1001"#);
    for script in [IGNORES_SIGNALS, &setuid, &outside_the_group] {
        let fixture = RedisFixture::new("killed")?;
        let run = fixture.run(LONG_TTL, script)?;
        let contender = fixture.contender()?;
        let killed_at = Instant::now();
        run.signal(Signal::KILL)?;
        let elapsed = contender.assert_acquires()?.duration_since(killed_at);
        // why: this only checks that the lock is released long before its two-minute lease expires, not how fast
        assert!(elapsed < Duration::from_secs(20), "{TIMED_OUT} {elapsed:?}: {script}");
    }
    Ok(())
}

#[test]
fn command_is_killed_if_the_keeper_dies() -> Result<()> {
    let stderr = assert_lock_is_lost(&RedisFixture::new("keeper")?, IGNORES_SIGNALS, |run, _| {
        send_signal(run.keeper()?, Signal::KILL)
    })?;
    assert!(stderr.contains("killed") && stderr.contains("was lost"), "{stderr}");
    Ok(())
}

#[test]
fn command_gets_sigterm_before_the_lease_expires() -> Result<()> {
    let fixture = RedisFixture::new("warned")?;
    let script = r#"trap 'echo saved >"$DIR/words"; exit 0' TERM
        echo $$ >"$DIR/pids"; touch "$DIR/ready"; while :; do sleep 0.05; done"#;
    assert_lock_is_lost(&fixture, script, |run, _| send_signal(run.keeper()?, Signal::STOP))?;
    assert_eq!(fixture.read("words"), "saved\n");
    Ok(())
}

#[test]
fn command_is_killed_if_the_keeper_is_stopped() -> Result<()> {
    let mut keeper = 0;
    assert_lock_is_lost(&RedisFixture::new("stopped-keeper")?, IGNORES_SIGNALS, |run, _| {
        keeper = run.keeper()?;
        send_signal(keeper, Signal::STOP)
    })?;
    wait_until("the stopped keeper to be gone", || Ok(!is_running(keeper)))
}

#[test]
fn command_is_killed_during_a_network_partition() -> Result<()> {
    let (fixture, proxy) = behind_proxy("cut")?;
    assert_lock_is_lost(&fixture, IGNORES_SIGNALS, |_, _| {
        proxy.set(Direction::ToServer, Behaviour::Swallow);
        Ok(())
    })?;
    Ok(())
}

fn behind_proxy(key: &str) -> Result<(RedisFixture, Proxy)> {
    let mut fixture = RedisFixture::new(key)?;
    let proxy = Proxy::start(fixture.redis.address())?;
    fixture.url = format!("redis://{}", proxy.address());
    Ok((fixture, proxy))
}

#[test]
fn stopped_lockctl_keeps_the_lock() -> Result<()> {
    let (fixture, proxy) = behind_proxy("stopped")?;
    assert_lock_is_lost(&fixture, IGNORES_SIGNALS, |run, contender| {
        run.signal(Signal::STOP)?;
        // why: a renewal can only be observed after the original lease would have expired
        thread::sleep(Duration::from_secs(12));
        assert!(!contender.has_lock(), "the keeper must keep renewing the lock");
        proxy.set(Direction::ToServer, Behaviour::Swallow);
        Ok(())
    })?;
    Ok(())
}

#[test]
fn lockctl_resumes_after_being_stopped_for_longer_than_the_ttl() -> Result<()> {
    stop_for_longer_than_the_ttl("went-on", |_| Ok(()))
}

#[test]
fn lockctl_survives_a_full_pipe() -> Result<()> {
    // Fill the keeper's pipe with empty lines, as many hours of renewal messages would.
    stop_for_longer_than_the_ttl("missed", |run| {
        let pipe = format!("/proc/{}/fd/1", run.keeper()?);
        let mut pipe =
            OpenOptions::new().write(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(pipe)?;
        while pipe.write(&[b'\n'; 512]).is_ok() {}
        while pipe.write(b"\n").is_ok() {}
        Ok(())
    })
}

fn stop_for_longer_than_the_ttl(key: &str, meanwhile: impl FnOnce(&Run) -> Result<()>) -> Result<()> {
    let fixture = RedisFixture::new(key)?;
    let script = r#"echo $$ >"$DIR/pids"; touch "$DIR/ready"; until [ -e "$DIR/go" ]; do sleep 0.05; done"#;
    let run = fixture.run("5s", script)?;
    run.signal(Signal::STOP)?;
    meanwhile(&run)?;
    // why: only a deadline that has passed can be mistaken for the latest
    thread::sleep(Duration::from_secs(8));
    run.signal(Signal::CONT)?;
    // why: if lockctl wrongly kills the command, it does so immediately after resuming
    thread::sleep(Duration::from_secs(1));
    fs::write(fixture.dir.path().join("go"), "")?;
    run.assert_exit(0).map(drop)
}

#[test]
fn command_runs_if_the_server_grants_a_shorter_ttl() -> Result<()> {
    let zookeeper = ZooKeeper::builder().config("maxSessionTimeout", "10000").start()?;
    let fixture = Fixture::new("granted", format!("zk://{}", zookeeper.address()))?;
    // A tenth of this TTL is longer than the session timeout that the server grants.
    let run = fixture.run("5m", r#"touch "$DIR/ready"; sleep 5"#)?;
    run.assert_exit(0).map(drop)
}

#[test]
fn command_is_killed_if_guard_and_keeper_both_die() -> Result<()> {
    let fixture = RedisFixture::new("both")?;
    let script = r#"echo $$ >"$DIR/pids"; touch "$DIR/ready"; trap '' TERM; while :; do sleep 0.05; done"#;
    let run = fixture.run(SHORT_TTL, script)?;
    let contender = fixture.polling_contender();
    let keeper = run.keeper()?;
    send_signal(keeper, Signal::KILL)?;
    run.signal(Signal::KILL)?;
    contender.assert_acquires()?;
    Ok(())
}

#[test]
fn command_is_killed_after_a_suspend_outlasts_the_lease() -> Result<()> {
    let fixture = RedisFixture::new("slept")?;
    let run = fixture.run(SHORT_TTL, IGNORES_SIGNALS)?;
    let contender = fixture.polling_contender();
    let ids: Vec<u32> = fixture.read("pids").lines().map(|id| id.parse()).collect::<Result<_, _>>()?;
    // Stop every process, as if the machine were suspended and the contender ran on another one.
    let all = [vec![run.keeper()?, run.id()], ids.clone()].concat();
    all.iter().try_for_each(|id| send_signal(*id, Signal::STOP))?;
    wait_until("the contender to get the lock", || Ok(contender.has_lock()))?;
    // Whichever of the guard and the keeper resumes first kills the command.
    all.iter().for_each(|id| drop(send_signal(*id, Signal::CONT)));
    run.assert_exit(79)?;
    let survivors: Vec<_> = ids.into_iter().filter(|id| is_running(*id)).collect();
    assert!(survivors.is_empty(), "{survivors:?}");
    Ok(())
}
