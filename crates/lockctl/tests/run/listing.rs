//! The output of `ls`, `show` and `runs`: safe for a terminal, usable in scripts, and never a false "all clear".

use std::{fs::File, io, process::Command};

use anyhow::{Context, Result, ensure};
use lock_any::{Address, AnyLocker, LockGuard, Once, Options};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::{
    files::{self, ENDLESS},
    fixture::{Place, Run, Scene, run},
};

fn connect(runtime: &Runtime, place: &Place) -> Result<AnyLocker> {
    Ok(runtime.block_on(Address::new(&place.url)?.connect(Options::default()))?)
}

#[test]
fn unsafe_characters_are_escaped() -> Result<()> {
    let (_locks, place) = files::place("escapes")?;
    let text: &str = "a'\\\u{1b}[2J\u{9b}\u{7f}\u{202e}\u{2066}\nb";
    let _held: Run = place.start("hold", &["hold", "--reason", text, text])?;
    place.wait_for_text("hold", "holding")?;
    let mut printed: String = place.read("hold");
    for words in [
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
        let (_, out, said) = run(place.lockctl(words).env("CLICOLOR_FORCE", "1"))?;
        ensure!(!out.is_empty() || !said.is_empty(), "{words:?} printed nothing");
        printed += &(out + &said);
    }
    ensure!(printed.chars().all(|c| c == '\n' || c.is_ascii_graphic() || c == ' '), "{printed:?}");
    assert_eq!(place.json(&["ls", "--json"])?[0]["key"], text);

    let (out, _) = place.ends(0, ["ls"])?;
    let word: &str = out.lines().nth(1).and_then(|row| row.split("  ").next()).context("a row")?;
    assert_eq!(run(Command::new("bash").args(["-c", &format!("printf %s {word}")]))?.1, text);
    Ok(())
}

#[test]
fn columns_are_aligned_and_keys_are_unchanged() -> Result<()> {
    let (scene, runtime): (Scene, Runtime) = (Scene::new("columns")?, Runtime::new()?);
    let locks: AnyLocker = connect(&runtime, &scene)?;
    let long: String = "k".repeat(4000);
    let _held = runtime.block_on(locks.lock_all(["o'brien\\x", "订单", &long]))?;
    let (out, _) = scene.ends(0, ["ls"])?;
    let starts: [&str; 4] = ["KEY        FOR", &long, "o'brien\\x  ", "订单       "];
    ensure!(out.lines().count() == starts.len(), "{out}");
    for (line, start) in out.lines().zip(starts) {
        let rest: &str =
            line.strip_prefix(start).with_context(|| format!("{line:?} starts with {start:?}"))?;
        ensure!(start.ends_with(['R', 'k']) || rest.starts_with(|c: char| c.is_ascii_digit()), "{line:?}");
    }
    Ok(())
}

#[test]
fn a_long_list_has_each_lock_once() -> Result<()> {
    let (scene, runtime): (Scene, Runtime) = (Scene::new("long")?, Runtime::new()?);
    let locks: AnyLocker = connect(&runtime, &scene)?;
    let guard: LockGuard = runtime.block_on(locks.lock("k"))?;
    // Copying one lock is much cheaper than acquiring thousands.
    let script: &str = "local name = redis.call('KEYS', 'lock:*:k')[1]
        for i = 1, 2500 do redis.call('SET', name .. i, redis.call('GET', name), 'PX', 600000) end";
    scene.redis.command(&["EVAL", script, "0"])?;
    runtime.block_on(guard.release())?;
    let (out, _) = scene.ends(0, ["ls"])?;
    assert_eq!((out.lines().count(), out.matches("TOKEN").count()), (2501, 1));
    Ok(())
}

#[test]
fn only_a_closed_pipe_is_a_harmless_write_error() -> Result<()> {
    let (_locks, place) = files::place("full")?;
    let _held: Run = place.run("1m", ENDLESS)?;
    for (words, usual) in [(&["ls"][..], 0), (&["show", &place.key], 0), (&["runs", "k"], 1)] {
        let (code, _, said) = run(place.lockctl(words).stdout(File::create("/dev/full")?))?;
        ensure!(code == 70 && said.contains("cannot write to standard output"), "{words:?}: {code} {said}");
        let (_, closed) = io::pipe()?;
        let (code, _, said) = run(place.lockctl(words).stdout(closed))?;
        assert_eq!((code, &*said), (usual, ""), "{words:?}");
    }
    Ok(())
}

#[test]
fn a_wrong_place_is_reported_and_left_unchanged() -> Result<()> {
    let scene: Scene = Scene::new("wrong")?;
    let missing: std::path::PathBuf = scene.dir.path().join("missing");
    let url: String = format!("file:{}", missing.display());
    scene.redis.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"])?;
    for (words, code) in [(&["ls"][..], 0), (&["show", "k"], 1), (&["break", "k"], 1), (&["runs", "k"], 1)] {
        let (_, said) = scene.ends(78, [words, &["--at", &url]].concat())?;
        ensure!(said.contains("does not exist") && !missing.exists(), "{words:?}: {said}");
        let (out, said) = scene.ends(code, [words, &["--prefix", "typo"]].concat())?;
        ensure!(words[0] == "runs" || (out + &said).contains("with prefix \"typo\""), "{words:?}");
    }
    assert_eq!(scene.redis.dump()?, []);
    Ok(())
}

#[test]
fn a_run_without_an_outcome_is_shown_as_completed() -> Result<()> {
    let ((_locks, place), runtime) = (files::place("outcome")?, Runtime::new()?);
    let locks: AnyLocker = connect(&runtime, &place)?;
    let Once::Mine(job) = runtime.block_on(locks.once("job", &lock_any::Run::named("1")))? else {
        anyhow::bail!("the job has never run");
    };
    runtime.block_on(job.done())?;
    let (out, _) = place.ends(0, ["runs", "job"])?;
    ensure!(out.contains("  completed  "), "{out}");
    let jobs: Vec<Value> = place.json(&["runs", "--json", "job"])?;
    assert_eq!(jobs[0]["outcome"], "");
    Ok(())
}
