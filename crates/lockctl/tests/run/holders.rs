//! What an operator does who finds a lock taken.

use anyhow::{Result, ensure};

use crate::{
    files::ENDLESS,
    scene::{Scene, run},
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
    ensure!((code, &*out) == (0, "") && said.contains("no such lock"), "{out}{said}");

    let (code, _, said) = ask(&["run", "-v", "--wait", "3", &scene.key, "true"])?;
    ensure!(code == 75 && said.contains("waiting for") && said.contains(&who), "{said}");

    let (_, line, _) = ask(&["show", "--json", &scene.key])?;
    let token = serde_json::from_str::<serde_json::Value>(&line)?["token"].to_string();
    let (code, _, said) = ask(&["break", &scene.key])?;
    ensure!(code == 64 && said.contains(&format!("--token {token}")), "nobody can answer: {said}");
    let (code, _, said) = ask(&["break", "--token", "7", &scene.key])?;
    ensure!(code == 75 && said.contains("nothing was changed"), "the token is another: {said}");

    let (code, out, said) = ask(&["break", "--token", &token, "--reason", "it hangs", &scene.key])?;
    ensure!(code == 0 && out.contains("taken away"), "{out}{said}");
    holder.ends(79)?;
    let (code, out, said) = ask(&["break", &scene.key])?;
    ensure!(code == 1 || out.contains("taken away before"), "once is enough: {out}{said}");
    let (code, _, said) = ask(&["run", "--wait", "20", &scene.key, "true"])?;
    ensure!(code == 0, "{said}");
    let (_, out, _) = ask(&["show", &scene.key])?;
    ensure!(out.contains("is free") && out.contains(&token) && out.contains("(it hangs)"), "{out}");
    Ok(())
}
