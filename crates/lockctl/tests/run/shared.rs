//! `--shared`: readers run together, never with a writer, and operators can see and evict them.

use anyhow::{Result, ensure};
use rustix::process::Signal;
use serde_json::Value;
use test_cluster::Scaled;

use crate::{
    files,
    fixture::{Place, Run, Scene},
};

const TTL: Scaled = Scaled::from_secs(10);

/// Starts two readers, checks what other commands see, and returns the readers with their token.
fn two_readers(place: &Place) -> Result<([Run; 2], String)> {
    let (key, ttl): (&str, String) = (&place.key, format!("{}ms", TTL.get().as_millis()));
    let script: &str =
        r#"trap 'touch "$DIR/asked"; exit' TERM; touch "$DIR/ready"; while :; do sleep 0.05; done"#;
    let command: Run = place.begin(&["run", "--shared", "--ttl", &ttl, key, "-c", script])?;
    let hold: Run = place.start("hold", &["hold", "-s", "--ttl", &ttl, key])?;
    place.wait_for_text("hold", "holding")?;

    let held: Vec<Value> = place.json(&["show", "--json", key])?;
    ensure!(held[0]["mode"] == "shared" && held[0]["readers"] == 2, "{held:?}");
    for words in [&["ls"][..], &["show", key]] {
        let (out, _) = place.ends(0, words)?;
        ensure!(out.contains("shared (2 readers)"), "{out}");
    }
    let (_, said) = place.ends(75, ["run", "-n", key, "true"])?;
    ensure!(said.contains("is held by 2 readers"), "{said}");
    Ok(([command, hold], held[0]["token"].to_string()))
}

#[test]
fn readers_share_a_file_lock() -> Result<()> {
    let (_locks, place) = files::place("readers")?;
    let (readers, _) = two_readers(&place)?;
    let (_, said) = place.ends(64, ["break", &place.key])?;
    ensure!(said.contains("2 readers") && !said.contains("kill"), "{said}");
    readers.iter().try_for_each(|reader| reader.signal(Signal::KILL))?;
    place.next_has_it()
}

#[test]
fn break_evicts_all_readers() -> Result<()> {
    let scene: Scene = Scene::new("readers")?;
    let (readers, token) = two_readers(&scene)?;
    let (out, _) = scene.ends(0, ["break", "--token", &token, "--reason", "stale", &scene.key])?;
    ensure!(out.contains("2 reader(s) lost it"), "{out}");
    scene.next_has_it()?;
    for reader in readers {
        reader.ends(79)?;
    }
    ensure!(scene.dir.path().join("asked").exists(), "the command got no SIGTERM");
    scene.wait_for_text("hold", "(stale)")
}
