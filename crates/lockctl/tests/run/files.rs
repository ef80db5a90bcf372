//! A lock on files, which no server keeps and no lease ends: the promises are the same.

use std::{fs, process::Stdio};

use anyhow::Result;
use rustix::process::Signal;
use tempfile::TempDir;
use test_cluster::process::is_running;

use crate::{
    exclusion::{LONG, STUBBORN},
    fixture::{Place, Rival, end, send, until},
    kill_timing::kill_often,
};

/// Runs until it is killed.
pub(crate) const ENDLESS: &str = r#"echo $$ >"$DIR/pids"; touch "$DIR/ready"; while :; do sleep 0.05; done"#;

/// A place whose locks are files. The directory of these is gone when the first is dropped.
pub(crate) fn place(key: &str) -> Result<(TempDir, Place)> {
    let locks = tempfile::tempdir()?;
    let url = format!("file:{}", locks.path().display());
    // A rival looks for processes by the key, and a test with a server may have one of the same name.
    Ok((locks, Place::new(&format!("file/{key}"), url)?))
}

/// Lets somebody else wait for the lock: a thread of this process, which has the file open then.
fn rival(locks: &TempDir, place: &Place) -> Result<Rival> {
    place.rival_that(|| {
        let open = fs::read_dir("/proc/self/fd")?.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        Ok(open.into_iter().any(|file| file.starts_with(locks.path())))
    })
}

#[test]
fn one_file_runs_one_command() -> Result<()> {
    let (_locks, place) = place("count")?;
    let count = place.dir.path().join("count");
    fs::write(&count, "0")?;
    let script = r#"read n <"$DIR/count"; sleep 0.02; echo $((n + 1)) >"$DIR/count""#;
    let start = || place.lockctl(["run", &place.key, "-c", script]).spawn();
    let running = (0..8).map(|_| start()).collect::<Result<Vec<_>, _>>()?;
    for lockctl in running {
        assert_eq!(end(lockctl)?, Some(0));
    }
    assert_eq!(place.read("count"), "8\n");
    Ok(())
}

#[test]
fn killed_lockctl_frees_the_file() -> Result<()> {
    let (locks, place) = place("killed")?;
    let run = place.run(LONG, STUBBORN)?;
    let rival = rival(&locks, &place)?;
    run.signal(Signal::KILL)?;
    rival.wins().map(drop)
}

#[test]
fn lockctl_on_files_may_be_killed() -> Result<()> {
    kill_often(&place("moments")?.1)
}

#[test]
fn a_file_outlasts_its_keeper() -> Result<()> {
    let (locks, place) = place("keeper")?;
    let run = place.run("5s", STUBBORN)?;
    let rival = rival(&locks, &place)?;
    send(run.keeper()?, Signal::KILL)?;
    rival.wins()?;
    run.ends(79).map(drop)
}

#[test]
fn a_stopped_keeper_frees_the_file() -> Result<()> {
    let (_locks, place) = place("stopped-keeper")?;
    let run = place.run(LONG, r#"touch "$DIR/ready"; until [ -e "$DIR/go" ]; do sleep 0.01; done"#)?;
    let keeper = run.keeper()?;
    send(keeper, Signal::STOP)?;
    fs::write(place.dir.path().join("go"), "")?;
    run.ends(0)?;
    until("the stopped keeper to be gone", || Ok(!is_running(keeper)))?;
    place.next_has_it()
}

#[test]
fn leftovers_do_not_keep_the_file() -> Result<()> {
    let (_locks, place) = place("daemon")?;
    let script = r#"setsid sh -c 'echo $$ >"$DIR/daemon"; exec sleep 1000' >/dev/null 2>&1 &
        until [ -s "$DIR/daemon" ]; do sleep 0.01; done"#;
    let words = ["run", "--leftovers", "leave", &place.key, "-c", script];
    assert_eq!(place.lockctl(words).stderr(Stdio::null()).status()?.code(), Some(0));
    let daemon = place.read("daemon").trim().parse()?;
    let code = place.lockctl(["run", "-n", &place.key, "true"]).status()?.code();
    let was_running = is_running(daemon);
    send(daemon, Signal::KILL)?;
    assert_eq!((code, was_running), (Some(0), true));
    Ok(())
}
