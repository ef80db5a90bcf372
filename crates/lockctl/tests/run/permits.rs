//! A lock with slots: so many commands run at a time, each with a number of its own.

use anyhow::{Result, ensure};
use rustix::process::Signal;

use crate::{
    once::each,
    scene::{Place, Scene, end, run},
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
    assert!(code == 75 && said.contains("others hold the 2 slots of"), "{code}: {said}");

    killed.signal(Signal::KILL)?;
    let report = scene.dir.path().join("report");
    let words = ["run", "--wait", "20", "--slots", "2", "--report"].map(str::to_owned).into_iter();
    let words = words.chain([report.display().to_string(), scene.key.clone(), "true".to_owned()]);
    scene.ends(0, words)?;
    let report = scene.read("report");
    assert!(report.contains(r#""slot":0"#) || report.contains(r#""slot":1"#), "{report}");
    Ok(())
}
