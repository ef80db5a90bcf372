//! Ordinary mistakes get a message, also without a terminal.

use anyhow::{Result, ensure};
use test_cluster::Postgres;

use crate::{files, fixture::Fixture};

#[test]
fn a_nested_lockctl_reports_that_it_waits_for_its_parent() -> Result<()> {
    let (_locks, fixture) = files::fixture("deploy")?;
    let lockctl = env!("CARGO_BIN_EXE_lockctl");
    let outer =
        fixture.start("log", &["run", "deploy", lockctl, "run", "hook", lockctl, "run", "deploy", "true"])?;
    outer.wait_for_text("possible deadlock")
}

#[test]
fn a_key_after_the_separator_causes_a_warning() -> Result<()> {
    let (_locks, fixture) = files::fixture("unset")?;
    for (line, warns) in [
        ("run -- nice true", true),
        ("once --run 1 -- nice true", true),
        ("run nice -- nice true", false),
        ("run nice true -- nice true", false),
        ("run -- -dash true", false),
    ] {
        let (_, stderr) = fixture.assert_exit(0, line.split(' '))?;
        assert_eq!(stderr.contains("as the key"), warns, "{line}: {stderr}");
    }
    Ok(())
}

#[test]
fn a_url_without_the_schema_is_rejected() -> Result<()> {
    let postgres = Postgres::durable()?;
    let fixture = Fixture::new("schemas", postgres.url())?;
    let url = format!("{}?schema=locks", postgres.url());
    assert_eq!(fixture.assert_exit(0, ["run", "--at", &url, "migrate", "true"])?.1, "");
    let (_, stderr) = fixture.assert_exit(78, ["run", "migrate", "true"])?;
    ensure!(stderr.contains("add schema=locks"), "{stderr}");
    Ok(())
}

#[test]
fn wrong_arguments_lead_to_the_right_ones() -> Result<()> {
    let (_locks, fixture) = files::fixture("hints")?;
    for (line, code, expected) in [
        ("help", 0, "Examples:"),
        ("help once", 0, "--at-most-once"),
        ("unlock a", 64, "lockctl break KEY"),
        ("release a", 64, "lockctl break KEY"),
        ("status", 64, "lockctl show KEY"),
        ("ls --at 127.0.0.1:7000", 64, "redis://127.0.0.1:7000"),
        ("run --ttl 2d a true", 64, "from 5s to 24h"),
        ("once a --every 1d --untill-success -- true", 64, "--until-success"),
        ("run a echo --untill-success -n", 0, "--untill-success -n"),
        ("run a --command false", 1, ""),
        ("hold a --for 1h30", 64, "1h30m"),
        ("hold a --for 0.1", 0, "0.1 means 0.1 seconds"),
    ] {
        let (stdout, stderr) = fixture.assert_exit(code, line.split(' '))?;
        ensure!((stdout + &stderr).contains(expected), "{line}: {stderr}");
    }
    ensure!(fixture.assert_exit(127, ["run", "a", "echo hello"])?.1.contains("use -c"));
    Ok(())
}
