//! What runs on when the first process of the command has ended: awaited, or ended by name, and never in silence.

use std::fs;

use anyhow::Result;
use rustix::process::Signal;
use test_cluster::process::is_running;

use crate::{
    files,
    fixture::{Scene, children_of, run, until},
    once::EVER,
};

/// Leaves a process that notes its id, and goes on for long.
const LEAVES: &str = r#"sleep 1000 >/dev/null 2>&1 & echo $! >"$DIR/left"
    until [ "$(cat /proc/$!/comm)" = sleep ]; do :; done"#;

#[test]
fn a_run_includes_its_last_output() -> Result<()> {
    let (_locks, place) = files::place("upload")?;
    // why: the upload has to last for longer than the second that `--leftovers kill` leaves
    let script = r#"exec > >(sleep 4; cat >"$DIR/log"); echo the last line"#;
    let words = ["once", "--until-success", "--every", EVER, &place.key, "--", "bash", "-c", script];
    assert_eq!(run(&mut place.lockctl(words))?, (0, String::new(), String::new()));
    assert_eq!(place.read("log"), "the last line\n");
    Ok(())
}

#[test]
fn a_run_cut_off_is_undone() -> Result<()> {
    let (_locks, place) = files::place("cut-off")?;
    for words in [
        &["run"][..],
        &["once", "--every", EVER],
        &["once", "--every", EVER, "--until-success"],
        // The second command finds the run undone, and is the last to begin it.
        &["once", "--every", EVER, "--at-most-once"],
    ] {
        let words = [words, &["--leftovers", "0.2", &place.key, "-c", LEAVES]].concat();
        let (code, _, said) = run(&mut place.lockctl(&words))?;
        let left = place.read("left").trim().parse()?;
        assert!(code == 70 && said.contains(&format!("{left} (sleep)")), "{words:?}: {code}: {said}");
        assert!(said.contains("--leftovers"), "{said}");
        assert!(!is_running(left), "{words:?}");
        fs::remove_file(place.dir.path().join("left"))?;
    }
    let (_, told, _) = run(&mut place.lockctl(["runs", &place.key]))?;
    assert!(told.contains("result unknown"), "{told}");
    Ok(())
}

#[test]
fn leftovers_end_as_the_option_says() -> Result<()> {
    let script = r#"cd "$DIR"; (setsid sh -c 'echo $$ >pids; touch up; sleep 3; touch end' >/dev/null 2>&1 &)
        until [ -e up ]; do sleep 0.01; done"#;
    for (how, has_ended) in [("kill", false), ("wait", true)] {
        let scene = Scene::new(how)?;
        let (code, _, said) = run(&mut scene.lockctl(["run", "--leftovers", how, &scene.key, "-c", script]))?;
        assert_eq!((code, said.contains("terminating background processes")), (0, !has_ended), "{said}");
        assert_eq!(scene.dir.path().join("end").exists(), has_ended, "{how}");
    }
    let scene = Scene::new("leave")?;
    run(&mut scene.lockctl(["run", "--leftovers", "leave", &scene.key, "-c", script]))?;
    scene.wait_for("end")
}

#[test]
fn a_server_has_time_to_end() -> Result<()> {
    for how in ["kill", "0", "1m"] {
        let (_locks, place) = files::place("server")?;
        // why: the server has to take longer than what is left behind may otherwise
        let server = r#"trap 'echo asked >>"$DIR/log"; sleep 4; echo over >>"$DIR/log"; exit' TERM
            touch "$DIR/ready"; while :; do sleep 0.05; done"#;
        fs::write(place.dir.path().join("server"), server)?;
        let script = r#"sh "$DIR/server"; echo the shell is gone by then"#;
        let lockctl = place.begin(&["run", "--leftovers", how, &place.key, "-c", script])?;
        lockctl.signal(Signal::TERM)?;
        lockctl.ends(143)?;
        assert_eq!(place.read("log"), "asked\nover\n", "--leftovers {how}");
    }
    Ok(())
}

#[test]
fn signalled_leftovers_are_a_failure() -> Result<()> {
    let (_locks, place) = files::place("late-signal")?;
    let script = format!(r#"{LEAVES}; touch "$DIR/ready""#);
    let lockctl = place.begin(&["run", &place.key, "-c", &script])?;
    let left = place.read("left").trim().parse()?;
    until("the shell to end, and leave its child to lockctl", || {
        Ok(children_of(lockctl.id()).contains(&left))
    })?;
    lockctl.signal(Signal::TERM)?;
    let said = lockctl.ends(143)?;
    assert!(said.contains("may be incomplete"), "{said}");
    Ok(())
}
