//! The output of `ls`, `show` and `runs`: safe for a terminal, usable in scripts, and never a false "all clear".

use std::{fs::File, io, process::Command};

use anyhow::{Context, Result, ensure};
use lock_any::{Address, AnyLocker, LockGuard, Once, Options};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::{
    files::{self, RUNS_FOREVER},
    fixture::{Fixture, RedisFixture, run},
};

fn connect(runtime: &Runtime, fixture: &Fixture) -> Result<AnyLocker> {
    Ok(runtime.block_on(Address::new(&fixture.url)?.connect(Options::default()))?)
}

#[test]
fn unsafe_characters_are_escaped() -> Result<()> {
    let (_locks, fixture) = files::fixture("escapes")?;
    let text = "a'\\\u{1b}[2J\u{9b}\u{7f}\u{202e}\u{2066}\nb";
    let hold = fixture.start("hold", &["hold", "--reason", text, text])?;
    hold.wait_for_text("holding")?;
    let mut printed: String = fixture.read("hold");
    for args in [
        &["ls"][..],
        &["ls", "--json"],
        &["show", text],
        &["break", text],
        &["runs", text],
        &["runs", "--json", text],
        &["run", "-n", "--report", "/dev/stdout", text, "true"],
        &["run", "k", text],
        &["ls", "--older", text],
    ] {
        let (_, stdout, stderr) = run(fixture.lockctl(args).env("CLICOLOR_FORCE", "1"))?;
        ensure!(!stdout.is_empty() || !stderr.is_empty(), "{args:?} printed nothing");
        printed += &(stdout + &stderr);
    }
    ensure!(printed.chars().all(|c| c == '\n' || c.is_ascii_graphic() || c == ' '), "{printed:?}");
    assert_eq!(fixture.json(&["ls", "--json"])?[0]["key"], text);

    let (stdout, _) = fixture.assert_exit(0, ["ls"])?;
    let word: &str =
        stdout.lines().nth(1).and_then(|row| row.split("  ").next()).context("the table has no rows")?;
    assert_eq!(run(Command::new("bash").args(["-c", &format!("printf %s {word}")]))?.1, text);
    Ok(())
}

#[test]
fn columns_are_aligned_and_keys_are_unchanged() -> Result<()> {
    let fixture = RedisFixture::new("columns")?;
    let runtime = Runtime::new()?;
    let locks = connect(&runtime, &fixture)?;
    let long: String = "k".repeat(4000);
    let _held = runtime.block_on(locks.lock_all(["o'brien\\x", "订单", &long]))?;
    let (stdout, _) = fixture.assert_exit(0, ["ls"])?;
    let starts: [&str; 4] = ["KEY        FOR", &long, "o'brien\\x  ", "订单       "];
    ensure!(stdout.lines().count() == starts.len(), "{stdout}");
    for (line, start) in stdout.lines().zip(starts) {
        let rest: &str =
            line.strip_prefix(start).with_context(|| format!("{line:?} starts with {start:?}"))?;
        ensure!(start.ends_with(['R', 'k']) || rest.starts_with(|c: char| c.is_ascii_digit()), "{line:?}");
    }
    Ok(())
}

#[test]
fn a_long_list_has_each_lock_once() -> Result<()> {
    let fixture = RedisFixture::new("long")?;
    let runtime = Runtime::new()?;
    let locks = connect(&runtime, &fixture)?;
    let guard: LockGuard = runtime.block_on(locks.lock("k"))?;
    // Copying one lock is much cheaper than acquiring thousands.
    let script = "local name = redis.call('KEYS', 'lock:*:k')[1]
        for i = 1, 2500 do redis.call('SET', name .. i, redis.call('GET', name), 'PX', 600000) end";
    fixture.redis.command(&["EVAL", script, "0"])?;
    runtime.block_on(guard.release())?;
    let (stdout, _) = fixture.assert_exit(0, ["ls"])?;
    assert_eq!((stdout.lines().count(), stdout.matches("TOKEN").count()), (2501, 1));
    Ok(())
}

#[test]
fn only_a_closed_pipe_is_a_harmless_write_error() -> Result<()> {
    let (_locks, fixture) = files::fixture("full")?;
    let _held = fixture.run("1m", RUNS_FOREVER)?;
    for (args, expected) in [(&["ls"][..], 0), (&["show", &fixture.key], 0), (&["runs", "k"], 1)] {
        let (code, _, stderr) = run(fixture.lockctl(args).stdout(File::create("/dev/full")?))?;
        ensure!(
            code == 70 && stderr.contains("cannot write to standard output"),
            "{args:?}: {code} {stderr}"
        );
        let (_, closed) = io::pipe()?;
        let (code, _, stderr) = run(fixture.lockctl(args).stdout(closed))?;
        assert_eq!((code, &*stderr), (expected, ""), "{args:?}");
    }
    Ok(())
}

#[test]
fn wrong_directory_or_prefix_is_reported_and_nothing_is_created() -> Result<()> {
    let fixture = RedisFixture::new("wrong")?;
    let missing: std::path::PathBuf = fixture.dir.path().join("missing");
    let url = format!("file:{}", missing.display());
    fixture.redis.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"])?;
    for (args, code) in [(&["ls"][..], 0), (&["show", "k"], 1), (&["break", "k"], 1), (&["runs", "k"], 1)] {
        let (_, stderr) = fixture.assert_exit(78, [args, &["--at", &url]].concat())?;
        ensure!(stderr.contains("does not exist") && !missing.exists(), "{args:?}: {stderr}");
        let (stdout, stderr) = fixture.assert_exit(code, [args, &["--prefix", "typo"]].concat())?;
        ensure!(args[0] == "runs" || (stdout + &stderr).contains("with prefix \"typo\""), "{args:?}");
    }
    assert_eq!(fixture.redis.dump()?, []);
    Ok(())
}

#[test]
fn a_run_without_an_outcome_is_shown_as_completed() -> Result<()> {
    let (_locks, fixture) = files::fixture("outcome")?;
    let runtime = Runtime::new()?;
    let locks = connect(&runtime, &fixture)?;
    let Once::Mine(job) = runtime.block_on(locks.once("job", &lock_any::Run::named("1")))? else {
        anyhow::bail!("the job has never run");
    };
    runtime.block_on(job.done())?;
    let (stdout, _) = fixture.assert_exit(0, ["runs", "job"])?;
    ensure!(stdout.contains("  completed  "), "{stdout}");
    let jobs: Vec<Value> = fixture.json(&["runs", "--json", "job"])?;
    assert_eq!(jobs[0]["outcome"], "");
    Ok(())
}

#[test]
fn showing_a_held_lock_does_not_scan_the_server() -> Result<()> {
    let fixture = RedisFixture::new("point")?;
    let _held = fixture.run("1m", RUNS_FOREVER)?;
    fixture.redis.command(&["CONFIG", "RESETSTAT"])?;
    fixture.assert_exit(0, ["show", &fixture.key])?;
    let commands = fixture.redis.command(&["INFO", "commandstats"])?.text();
    ensure!(commands.contains("cmdstat_evalsha") && !commands.contains("cmdstat_scan"), "{commands}");
    Ok(())
}
