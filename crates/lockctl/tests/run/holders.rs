//! How an operator inspects and breaks a held lock.

use anyhow::{Result, ensure};
use rustix::process::Signal;
use test_cluster::{Behaviour, Direction, Proxy, Scaled};

use crate::{
    files::RUNS_FOREVER,
    fixture::{RedisFixture, Run, run, wait_until},
};

#[test]
fn an_operator_breaks_a_lock() -> Result<()> {
    let fixture = RedisFixture::new("holders")?;
    let lockctl = |args: &[&str]| run(&mut fixture.lockctl(args));
    let (code, stdout, stderr) = lockctl(&["show", &fixture.key])?;
    ensure!(code == 1 && stdout.contains("is free"), "{code}: {stdout}{stderr}");
    let holder = fixture.run("5s", RUNS_FOREVER)?;

    let holder_name =
        format!("sh on {}, pid {}", rustix::system::uname().nodename().to_string_lossy(), holder.id());
    for args in [&["ls"][..], &["ls", &fixture.key], &["ls", "--older", "0.001s"], &["show", &fixture.key]] {
        let (code, stdout, stderr) = lockctl(args)?;
        ensure!(
            code == 0 && stdout.contains(&holder_name) && stdout.contains(&fixture.key),
            "{args:?}: {stdout}{stderr}"
        );
    }
    let (code, stdout, stderr) = lockctl(&["ls", "--older", "1h"])?;
    ensure!((code, &*stdout) == (0, "") && stderr.contains("no matching locks"), "{stdout}{stderr}");

    let (code, _, stderr) = lockctl(&["run", "-v", "--wait", "3", &fixture.key, "true"])?;
    ensure!(code == 75 && stderr.contains("waiting for") && stderr.contains(&holder_name), "{stderr}");

    let (_, line, _) = lockctl(&["show", "--json", &fixture.key])?;
    let token = serde_json::from_str::<serde_json::Value>(&line)?["token"].to_string();
    let (code, _, stderr) = lockctl(&["break", &fixture.key])?;
    ensure!(
        code == 64 && stderr.contains(&format!("--token {token}")),
        "confirmation needs a terminal: {stderr}"
    );
    let (code, _, stderr) = lockctl(&["break", "--token", "7", &fixture.key])?;
    ensure!(code == 75 && stderr.contains("nothing was changed"), "wrong token: {stderr}");

    let (code, stdout, stderr) =
        lockctl(&["break", "--token", &token, "--reason", "it hangs", &fixture.key])?;
    ensure!(code == 0 && stdout.contains("was broken"), "{stdout}{stderr}");
    holder.assert_exit(79)?;
    let (code, stdout, stderr) = lockctl(&["break", &fixture.key])?;
    ensure!(code == 1 || stdout.contains("already broken"), "second break: {stdout}{stderr}");
    let (code, _, stderr) = lockctl(&["run", "--wait", "20", &fixture.key, "true"])?;
    ensure!(code == 0, "{stderr}");
    let (_, stdout, _) = lockctl(&["show", &fixture.key])?;
    ensure!(
        stdout.contains("is free") && stdout.contains(&token) && stdout.contains("(it hangs)"),
        "{stdout}"
    );
    Ok(())
}

/// Redis reports a broken lock at the next renewal, which is after a third of the TTL.
const TTL: Scaled = Scaled::from_secs(10);

/// Records SIGTERM, but doesn't shut down until the file `go` exists.
const SLOW_TO_STOP: &str = r#"trap 'touch "$DIR/sigterm"' TERM; echo $$ >"$DIR/pids"; touch "$DIR/ready"
    until [ -e "$DIR/go" ]; do sleep 0.05; done; touch "$DIR/cleaned""#;

/// Starts [`SLOW_TO_STOP`] with an unlimited grace period, and breaks its lock.
fn break_with_grace(fixture: &RedisFixture, holder_url: &str) -> Result<Run> {
    let ttl = format!("{}ms", TTL.get().as_millis());
    let key: &str = &fixture.key;
    let holder = fixture.start_until_ready(&[
        "run",
        "--at",
        holder_url,
        "--ttl",
        &ttl,
        "--grace",
        "1h",
        key,
        "-c",
        SLOW_TO_STOP,
    ])?;
    let token = fixture.json(&["show", "--json", key])?[0]["token"].to_string();
    let (stdout, _) = fixture.assert_exit(0, ["break", "--token", &token, "--reason", "it hangs", key])?;
    ensure!(stdout.contains("will be free within") && stdout.contains("starts that run again"), "{stdout}");
    fixture.wait_for("sigterm")?;
    Ok(holder)
}

#[test]
fn a_broken_lock_leaves_time_to_shut_down() -> Result<()> {
    let fixture = RedisFixture::new("grace")?;
    let holder = break_with_grace(&fixture, &fixture.url)?;
    std::fs::write(fixture.dir.path().join("go"), "")?;
    let stderr: String = holder.assert_exit(79)?;
    ensure!(fixture.dir.path().join("cleaned").exists(), "{stderr}");
    ensure!(stderr.contains("it was broken by") && stderr.contains("(it hangs)"), "{stderr}");
    Ok(())
}

#[test]
fn the_grace_period_ends_before_the_next_holder_starts() -> Result<()> {
    let fixture = RedisFixture::new("grace-end")?;
    let proxy = Proxy::start(fixture.redis.address())?;
    let holder = break_with_grace(&fixture, &format!("redis://{}", proxy.address()))?;
    // Now only the keeper's own timer can trigger the kill.
    proxy.set(Direction::ToServer, Behaviour::Swallow);
    holder.signal(Signal::STOP)?;
    fixture.polling_contender().assert_acquires()?;
    holder.signal(Signal::CONT)?;
    holder.assert_exit(79).map(drop)
}

#[test]
fn a_lock_that_is_freed_immediately_has_no_grace_period() -> Result<()> {
    let fixture = RedisFixture::new("no-grace")?;
    let holder = fixture.run(&format!("{}ms", TTL.get().as_millis()), SLOW_TO_STOP)?;
    let token = fixture.json(&["show", "--json", &fixture.key])?[0]["token"].to_string();
    // The exit code must describe the lock even if the server has no memory left.
    fixture.redis.command(&["CONFIG", "SET", "maxmemory", "1"])?;
    let (stdout, _) = fixture.assert_exit(0, ["break", "--now", "--token", &token, &fixture.key])?;
    fixture.redis.command(&["CONFIG", "SET", "maxmemory", "0"])?;
    ensure!(
        stdout.contains("was broken and is free") && stdout.contains(&format!("reject token {token}")),
        "{stdout}"
    );
    let stderr: String = holder.assert_exit(79)?;
    ensure!(!fixture.dir.path().join("sigterm").exists() && stderr.contains("code 137"), "{stderr}");
    Ok(())
}

#[test]
fn a_file_lock_is_released_by_the_advised_command() -> Result<()> {
    let (_locks, fixture) = crate::files::fixture("advice")?;
    let reason = "database upgrade to version 17 (finally), ask the platform team before you deploy";
    let holder = fixture.start_until_ready(&["run", "--reason", reason, &fixture.key, "-c", RUNS_FOREVER])?;
    let (_, stderr) = fixture.assert_exit(64, ["break", &fixture.key])?;
    ensure!(stderr.contains(&format!("`kill -9 {}`", holder.id())) && stderr.contains(reason), "{stderr}");
    holder.signal(Signal::KILL)?;
    wait_until("the lock to be free", || Ok(run(&mut fixture.lockctl(["break", &fixture.key]))?.0 == 1))
}
