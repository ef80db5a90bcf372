//! A lock with slots: so many commands run at a time, each with a number of its own.

use std::fs;

use anyhow::{Result, ensure};
use rustix::process::Signal;
use serde_json::Value;

use crate::{
    files,
    fixture::{Place, Run, Scene, end, run, until},
    once::each,
};

/// Three slots for eight commands, each of which fails if another has its slot. The first three run together.
fn share_slots(place: &Place) -> Result<()> {
    let script = r#"cd "$DIR"; mkdir slot$LOCK_SLOT; echo "$LOCK_KEY" >used$LOCK_SLOT
        until [ -e used0 -a -e used1 -a -e used2 ]; do [ -d "$DIR" ]; sleep 0.01; done
        sleep 0.05; rmdir slot$LOCK_SLOT"#;
    let start =
        || place.lockctl(["run", "--slots", "3", &place.key, "-c", &format!("set -e; {script}")]).spawn();
    let running = (0..8).map(|_| start()).collect::<Result<Vec<_>, _>>()?;
    for lockctl in running {
        assert_eq!(end(lockctl)?, Some(0), "a command has a slot for itself");
    }
    let used: Vec<_> = (0..8).map(|slot| place.read(&format!("used{slot}"))).collect();
    let (all, others) = used.split_at(3);
    ensure!(others.iter().all(String::is_empty), "there are three slots: {used:?}");
    ensure!(all.iter().all(|key| key.trim() == place.key), "eight commands need all three: {used:?}");
    Ok(())
}

#[test]
fn each_slot_runs_one_command() -> Result<()> {
    each("slots", share_slots)
}

#[test]
fn killed_lockctl_frees_its_slot() -> Result<()> {
    let scene = Scene::new("killed-slot")?;
    let script = r#"echo $$ >>"$DIR/pids"; touch "$DIR/slot$LOCK_SLOT" "$DIR/ready"; sleep 1000"#;
    let words = ["run", "--ttl", "10m", "--slots", "2", &scene.key, "-c", script];
    let (killed, _other) = (scene.begin(&words)?, scene.begin(&words)?);
    for slot in ["slot0", "slot1"] {
        scene.wait_for(slot)?;
    }
    let (code, _, said) = run(&mut scene.lockctl(["run", "-n", "--slots", "2", &scene.key, "true"]))?;
    assert!(code == 75 && said.contains("no slot is free (--slots 2)"), "{code}: {said}");

    killed.signal(Signal::KILL)?;
    let report = scene.dir.path().join("report");
    let words = ["run", "--wait", "20", "--slots", "2", "--report"].map(str::to_owned).into_iter();
    let words = words.chain([report.display().to_string(), scene.key.clone(), "true".to_owned()]);
    scene.ends(0, words)?;
    let report = scene.read("report");
    assert!(report.contains(r#""slot":0"#) || report.contains(r#""slot":1"#), "{report}");
    Ok(())
}

/// Runs until the file `go` exists.
const UNTIL_GO: &str =
    r#"touch "$DIR/ready"; until [ -e "$DIR/go" ]; do [ -d "$DIR" ] || exit; sleep 0.05; done"#;

#[test]
fn the_limit_is_that_of_the_backend() -> Result<()> {
    let (scene, (_locks, files)) = (Scene::new("limit")?, files::place("limit")?);
    for (place, limit) in [(&*scene, 10_000), (&files, 64)] {
        place.ends(0, ["run", "--slots", &limit.to_string(), &place.key, "true"])?;
        let above: String = (limit + 1).to_string();
        for words in
            [&["run", "--slots", &above, "k", "true"][..], &["hold", "--slots", &above, "--drain", "k"]]
        {
            let (_, said) = place.ends(64, words)?;
            ensure!(said.contains(&format!("at most {limit} permits")), "{said}");
        }
    }
    Ok(())
}

#[test]
fn operator_commands_find_the_slots() -> Result<()> {
    let scene: Scene = Scene::new("pool")?;
    let key: &str = &scene.key;
    let (first, far): (String, String) = (format!("{key}#permit0"), format!("{key}#permit700"));
    let _job: Run = scene.begin(&["run", "--slots", "1", key, "-c", UNTIL_GO])?;
    let _far: Run = scene.start("far", &["hold", &far])?;
    scene.wait_for_text("far", "holding")?;

    let slots: Vec<Value> = scene.json(&["show", "--json", key])?;
    ensure!(slots.len() == 2 && slots[0]["key"] == first && slots[1]["slot"] == 700, "{slots:?}");
    ensure!(scene.ends(0, ["show", key])?.0.contains(&far));
    let busy: [&str; 6] = ["run", "-n", "--slots", "1", key, "true"];
    until("the holder's name", || Ok(scene.ends(75, busy)?.1.contains("it is held by sh on")))?;
    let (out, said) = scene.ends(64, ["break", key])?;
    ensure!(out.contains(&far) && said.contains(&format!("`lockctl break {first}`")), "{out}{said}");
    scene.ends(75, ["break", "--token", "7", key])?;
    let (out, _) = scene.ends(0, ["break", "--token", &slots[1]["token"].to_string(), key])?;
    ensure!(out.contains(&format!("{far:?} was broken")), "{out}");

    let warning: &str = "both as a lock and as a semaphore";
    let _plain: Run = scene.start("plain", &["hold", key])?;
    scene.wait_for_text("plain", "holding")?;
    scene.wait_for_text("plain", warning)?;
    until("the warning of `run`", || Ok(scene.ends(75, busy)?.1.contains(warning)))?;
    let (out, said) = scene.ends(0, ["show", key])?;
    ensure!(out.contains("is held by") && out.contains(&first) && said.contains(warning), "{out}{said}");
    Ok(())
}

#[test]
fn a_drain_goes_before_the_backlog() -> Result<()> {
    drain(&*Scene::new("drain")?)?;
    let (_locks, place) = files::place("drain")?;
    drain(&place)
}

fn drain(place: &Place) -> Result<()> {
    let key: &str = &place.key;
    let job: Run = place.begin(&["run", "--slots", "1", key, "-c", UNTIL_GO])?;
    let backlog: Run =
        place.start("backlog", &["run", "-v", "--slots", "1", key, "-c", r#"touch "$DIR/ran""#])?;
    place.wait_for_text("backlog", "waiting for")?;
    let (_, said) = place.ends(75, ["hold", "-n", "--slots", "1", "--drain", key])?;
    ensure!(said.contains("(slot 0)"), "{said}");

    let drain: Run = place.start("drain", &["hold", "--slots", "3", "--drain", key])?;
    place.wait_for_text("drain", "holding 2 of 3 slots; still in use: 0")?;
    let second: Run = place.start("second", &["hold", "--slots", "3", "--drain", key])?;
    place.wait_for_text("second", "waiting for another drain")?;
    second.signal(Signal::TERM)?;
    second.ends(143)?;

    fs::write(place.dir.path().join("go"), "")?;
    job.ends(0)?;
    place.wait_for_text("drain", "holding every slot")?;
    ensure!(!place.dir.path().join("ran").exists(), "a waiting job started during the drain");
    drain.signal(Signal::INT)?;
    drain.ends(0)?;
    backlog.ends(0).map(drop)
}
