//! Ordinary mistakes get a message, also without a terminal.

use std::fs;

use anyhow::{Result, ensure};
use test_cluster::Postgres;

use crate::{
    files,
    fixture::{Fixture, RedisFixture, UNTIL_GO},
    once::on_each_backend,
};

const LOCKCTL: &str = env!("CARGO_BIN_EXE_lockctl");

#[test]
fn a_nested_lockctl_fails_if_it_would_wait_for_its_parent() -> Result<()> {
    on_each_backend("nested", |fixture| {
        let other = format!("file:{}/other", fixture.dir.path().display());
        for (line, code) in [
            ("run a lockctl run hook lockctl run a true", 64),
            ("run a lockctl run -n -E 0 a true", 64),
            ("run --leftovers leave a lockctl run --wait 0.1 a true", 75),
            ("run a lockctl run --at OTHER a lockctl run a true", 64),
            ("run --at OTHER --also URL a lockctl run a true", 64),
            ("run --shared a lockctl run a true", 64),
            ("run --slots 1 b lockctl run --slots 1 b true", 64),
            ("run --slots 2 b lockctl hold --slots 2 --drain b", 64),
            ("run --slots 2 b lockctl run --slots 2 b true", 0),
            ("run --shared a lockctl run --shared a true", 0),
        ] {
            let args = line.split(' ').map(|arg| match arg {
                "lockctl" => LOCKCTL,
                "URL" => &fixture.url,
                "OTHER" => &other,
                arg => arg,
            });
            let (_, stderr) = fixture.assert_exit(code, args)?;
            ensure!(stderr.contains("not reentrant") == (code == 64), "{line}: {stderr}");
        }
        Ok(())
    })
}

#[test]
fn a_nested_reader_fails_behind_a_writer_that_waits_for_its_parent() -> Result<()> {
    on_each_backend("nested-reader", |fixture| {
        let script = format!("{UNTIL_GO}; {LOCKCTL} run --shared a true");
        let reader = fixture.start_until_ready(&["run", "--shared", "a", "-c", &script])?;
        let writer = fixture.start("writer", &["run", "-v", "a", "true"])?;
        writer.wait_for_text("waiting for")?;
        fs::write(fixture.dir.path().join("go"), "")?;
        reader.assert_exit(64)?;
        writer.assert_exit(0).map(drop)
    })
}

#[test]
fn a_nested_lockctl_waits_for_the_same_key_on_another_server() -> Result<()> {
    let (outer, inner) = (RedisFixture::new("outer")?, RedisFixture::new("inner")?);
    let _holder = inner.start_until_ready(&["run", "a", "-c", UNTIL_GO])?;
    outer
        .assert_exit(75, ["run", "a", LOCKCTL, "run", "--at", &inner.url, "--wait", "3s", "a", "true"])
        .map(drop)
}

#[test]
fn a_key_after_the_separator_is_rejected() -> Result<()> {
    let (_locks, fixture) = files::fixture("unset")?;
    for (line, code) in [
        ("run -- nice true", 64),
        ("once --run 1 -- nice true", 64),
        ("run nice -- nice true", 0),
        ("run nice true -- nice true", 0),
        ("run -- -dash true", 0),
    ] {
        let (_, stderr) = fixture.assert_exit(code, line.split(' '))?;
        assert_eq!(stderr.contains("KEY -- COMMAND"), code == 64, "{line}: {stderr}");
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
        ("hold a --for 30", 64, "30s, 30m"),
        ("once a --every 299 true", 64, "add a unit"),
        ("once a --every 300 --offset 0 true", 0, ""),
    ] {
        let (stdout, stderr) = fixture.assert_exit(code, line.split(' '))?;
        ensure!((stdout + &stderr).contains(expected), "{line}: {stderr}");
    }
    ensure!(fixture.assert_exit(127, ["run", "a", "echo hello"])?.1.contains("use -c"));
    Ok(())
}

#[test]
fn an_endless_file_is_rejected() -> Result<()> {
    let fixture = RedisFixture::new("endless")?;
    let with_ca = fixture.url.replace("redis:", "rediss:") + "?ca=/dev/zero";
    for flag in [["--password-file", "/dev/zero"], ["--config", "/dev/zero"], ["--at", &with_ca]] {
        let (code, _, stderr) = crate::fixture::run(&mut fixture.lockctl(["ls"].iter().chain(&flag)))?;
        ensure!(code != 0 && stderr.contains("limit of 16 MiB"), "{flag:?}: {code} {stderr}");
    }
    Ok(())
}
