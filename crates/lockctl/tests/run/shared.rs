//! `--shared`: readers run together, never with a writer, and operators can see and evict them.

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;
use test_cluster::Scaled;

use crate::{
    files,
    fixture::{Fixture, RedisFixture, Run},
};

const TTL: Scaled = Scaled::from_secs(10);

/// Starts two readers, checks what other commands see, and returns the readers with their token.
fn two_readers(fixture: &Fixture) -> Result<([Run; 2], String)> {
    let key: &str = &fixture.key;
    let ttl = format!("{}ms", TTL.get().as_millis());
    let script =
        r#"trap 'touch "$DIR/sigterm"; exit' TERM; touch "$DIR/ready"; while :; do sleep 0.05; done"#;
    let command = fixture.start_until_ready(&["run", "--shared", "--ttl", &ttl, key, "-c", script])?;
    let hold = fixture.start("hold", &["hold", "-s", "--ttl", &ttl, key])?;
    hold.wait_for_text("holding")?;

    let held: Vec<Value> = fixture.json(&["show", "--json", key])?;
    ensure!(held[0]["mode"] == "shared" && held[0]["readers"] == 2, "{held:?}");
    for args in [&["ls"][..], &["show", key]] {
        let (stdout, _) = fixture.assert_exit(0, args)?;
        ensure!(stdout.contains("shared (2 readers)"), "{stdout}");
    }
    let (_, stderr) = fixture.assert_exit(75, ["run", "-n", key, "true"])?;
    ensure!(stderr.contains("is held by 2 readers"), "{stderr}");
    Ok(([command, hold], held[0]["token"].to_string()))
}

#[test]
fn readers_share_a_file_lock() -> Result<()> {
    let (_locks, fixture) = files::fixture("readers")?;
    let (readers, _) = two_readers(&fixture)?;
    let (_, stderr) = fixture.assert_exit(64, ["break", &fixture.key])?;
    ensure!(stderr.contains("2 readers") && !stderr.contains("kill"), "{stderr}");
    readers.iter().try_for_each(|reader| reader.signal(Signal::KILL))?;
    fixture.assert_next_can_acquire()
}

#[test]
fn break_evicts_only_the_selected_reader() -> Result<()> {
    let fixture = RedisFixture::new("readers")?;
    let key: &str = &fixture.key;
    let ([command, hold], token) = two_readers(&fixture)?;
    let before: Vec<Value> = fixture.json(&["show", "--json", key])?;
    let id: &str = before[0]["all_readers"][0]["reader_id"].as_str().context("the reader has no ID")?;
    ensure!(fixture.assert_exit(0, ["show", key])?.0.contains(id));
    fixture.assert_exit(1, ["break", "--reader", "typo", "--token", &token, key])?;
    let (stdout, _) = fixture.assert_exit(0, ["break", "--reader", id, "--token", &token, key])?;
    ensure!(stdout.contains("1 other reader(s) still hold the lock"), "{stdout}");
    ensure!(command.assert_exit(79)?.contains("it was broken by"));
    ensure!(fixture.dir.path().join("sigterm").exists(), "the command got no SIGTERM");
    let after: Vec<Value> = fixture.json(&["show", "--json", key])?;
    ensure!(after[0]["pid"] == hold.id() && after[0]["readers"] == 1, "{after:?}");

    // The other reader has the same token, but loses its lock for a different reason.
    fixture.redis.command(&["DEL", &fixture.redis.command(&["KEYS", "*#readers:*"])?.texts()[0]])?;
    hold.assert_exit(79)?;
    let log: String = fixture.read("hold");
    ensure!(!log.contains("broken by"), "{log}");
    Ok(())
}

#[test]
fn break_evicts_all_readers() -> Result<()> {
    let fixture = RedisFixture::new("readers")?;
    let (readers, token) = two_readers(&fixture)?;
    let (stdout, _) =
        fixture.assert_exit(0, ["break", "--token", &token, "--reason", "stale", &fixture.key])?;
    ensure!(stdout.contains("2 reader(s) lost it"), "{stdout}");
    fixture.assert_next_can_acquire()?;
    for reader in readers {
        reader.assert_exit(79)?;
    }
    ensure!(fixture.dir.path().join("sigterm").exists(), "the command got no SIGTERM");
    let log: String = fixture.read("hold");
    ensure!(log.contains("(stale)"), "{log}");
    Ok(())
}
