//! What an operator does who finds a lock taken.

use anyhow::{Result, ensure};
use rustix::process::Signal;
use test_cluster::{Behaviour, Direction, Proxy, Scaled};

use crate::{
    files::ENDLESS,
    fixture::{Run, Scene, run, until},
};

#[test]
fn an_operator_breaks_a_lock() -> Result<()> {
    let scene = Scene::new("holders")?;
    let ask = |words: &[&str]| run(&mut scene.lockctl(words));
    let (code, out, said) = ask(&["show", &scene.key])?;
    ensure!(code == 1 && out.contains("is free"), "{code}: {out}{said}");
    let holder = scene.run("5s", ENDLESS)?;

    let who = format!("sh on {}, pid {}", rustix::system::uname().nodename().to_string_lossy(), holder.id());
    scene.wait_for_name(&who)?;
    for words in [&["ls"][..], &["ls", &scene.key], &["ls", "--older", "0.001s"], &["show", &scene.key]] {
        let (code, out, said) = ask(words)?;
        ensure!(code == 0 && out.contains(&who) && out.contains(&scene.key), "{words:?}: {out}{said}");
    }
    let (code, out, said) = ask(&["ls", "--older", "1h"])?;
    ensure!((code, &*out) == (0, "") && said.contains("no matching locks"), "{out}{said}");

    let (code, _, said) = ask(&["run", "-v", "--wait", "3", &scene.key, "true"])?;
    ensure!(code == 75 && said.contains("waiting for") && said.contains(&who), "{said}");

    let (_, line, _) = ask(&["show", "--json", &scene.key])?;
    let token = serde_json::from_str::<serde_json::Value>(&line)?["token"].to_string();
    let (code, _, said) = ask(&["break", &scene.key])?;
    ensure!(code == 64 && said.contains(&format!("--token {token}")), "nobody can answer: {said}");
    let (code, _, said) = ask(&["break", "--token", "7", &scene.key])?;
    ensure!(code == 75 && said.contains("nothing was changed"), "the token is another: {said}");

    let (code, out, said) = ask(&["break", "--token", &token, "--reason", "it hangs", &scene.key])?;
    ensure!(code == 0 && out.contains("was broken"), "{out}{said}");
    holder.ends(79)?;
    let (code, out, said) = ask(&["break", &scene.key])?;
    ensure!(code == 1 || out.contains("already broken"), "once is enough: {out}{said}");
    let (code, _, said) = ask(&["run", "--wait", "20", &scene.key, "true"])?;
    ensure!(code == 0, "{said}");
    let (_, out, _) = ask(&["show", &scene.key])?;
    ensure!(out.contains("is free") && out.contains(&token) && out.contains("(it hangs)"), "{out}");
    Ok(())
}

/// Redis reports a broken lock at the next renewal, which is after a third of the TTL.
const TTL: Scaled = Scaled::from_secs(10);

/// Notes SIGTERM, and then takes until the file `go` exists to shut down.
const SLOW_TO_STOP: &str = r#"trap 'touch "$DIR/asked"' TERM; echo $$ >"$DIR/pids"; touch "$DIR/ready"
    until [ -e "$DIR/go" ]; do sleep 0.05; done; touch "$DIR/cleaned""#;

/// Starts [`SLOW_TO_STOP`] with an unlimited grace period, and breaks its lock.
fn break_gently(scene: &Scene, holder_url: &str) -> Result<Run> {
    let ttl: String = format!("{}ms", TTL.get().as_millis());
    let key: &str = &scene.key;
    let holder: Run =
        scene.begin(&["run", "--at", holder_url, "--ttl", &ttl, "--grace", "1h", key, "-c", SLOW_TO_STOP])?;
    let token: String = scene.json(&["show", "--json", key])?[0]["token"].to_string();
    let (out, _) = scene.ends(0, ["break", "--token", &token, "--reason", "it hangs", key])?;
    ensure!(out.contains("will be free within") && out.contains("starts that run again"), "{out}");
    scene.wait_for("asked")?;
    Ok(holder)
}

#[test]
fn a_broken_lock_leaves_time_to_shut_down() -> Result<()> {
    let scene: Scene = Scene::new("grace")?;
    let holder: Run = break_gently(&scene, &scene.url)?;
    std::fs::write(scene.dir.path().join("go"), "")?;
    let said: String = holder.ends(79)?;
    ensure!(scene.dir.path().join("cleaned").exists(), "{said}");
    ensure!(said.contains("it was broken by") && said.contains("(it hangs)"), "{said}");
    Ok(())
}

#[test]
fn the_grace_period_ends_before_the_next_holder_starts() -> Result<()> {
    let scene: Scene = Scene::new("grace-end")?;
    let proxy: Proxy = Proxy::start(scene.redis.address())?;
    let holder: Run = break_gently(&scene, &format!("redis://{}", proxy.address()))?;
    // Only the keeper's own clock is left to end the command.
    proxy.set(Direction::ToServer, Behaviour::Swallow);
    holder.signal(Signal::STOP)?;
    scene.eager_rival().wins()?;
    holder.signal(Signal::CONT)?;
    holder.ends(79).map(drop)
}

#[test]
fn a_lock_that_is_freed_immediately_has_no_grace_period() -> Result<()> {
    let scene: Scene = Scene::new("no-grace")?;
    let holder: Run = scene.run(&format!("{}ms", TTL.get().as_millis()), SLOW_TO_STOP)?;
    let token: String = scene.json(&["show", "--json", &scene.key])?[0]["token"].to_string();
    // The exit code must describe the lock even if the server has no memory left.
    scene.redis.command(&["CONFIG", "SET", "maxmemory", "1"])?;
    let (out, _) = scene.ends(0, ["break", "--now", "--token", &token, &scene.key])?;
    scene.redis.command(&["CONFIG", "SET", "maxmemory", "0"])?;
    ensure!(
        out.contains("was broken and is free") && out.contains(&format!("reject token {token}")),
        "{out}"
    );
    let said: String = holder.ends(79)?;
    ensure!(!scene.dir.path().join("asked").exists() && said.contains("code 137"), "{said}");
    Ok(())
}

#[test]
fn a_file_lock_is_released_by_the_advised_command() -> Result<()> {
    let (_locks, place) = crate::files::place("advice")?;
    let reason: &str = "database upgrade to version 17 (finally), ask the platform team before you deploy";
    let holder: Run = place.begin(&["run", "--reason", reason, &place.key, "-c", ENDLESS])?;
    let (_, said) = place.ends(64, ["break", &place.key])?;
    ensure!(said.contains(&format!("`kill -9 {}`", holder.id())) && said.contains(reason), "{said}");
    holder.signal(Signal::KILL)?;
    until("the lock to be free", || Ok(run(&mut place.lockctl(["break", &place.key]))?.0 == 1))
}
