//! Processes of other users, which lockctl can't kill and sometimes can't see. Starting them requires root.

use anyhow::{Result, ensure};

use crate::machine;

/// Runs `script` in a temporary directory on a new machine. `$user` runs lockctl as a user who is allowed to start
/// processes as a second user, with `$other`. `$other_job` writes its pid to the file `id`.
fn as_root(script: &str) -> Result<String> {
    let setup = r#"dir=$(mktemp -d) && cd "$dir" && chmod 1777 . && cp /usr/local/bin/lockctl . || exit
        user="setpriv --reuid 1000 --regid 1000 --clear-groups --inh-caps=+setuid --ambient-caps=+setuid ./lockctl"
        other="setpriv --reuid 1001 --inh-caps=-all --ambient-caps=-all sh -c"
        export other other_job='echo $$ >id; exec sleep 1000' LOCKCTL_AT="file:$dir/locks" XDG_CONFIG_HOME="$dir"
        exec 2>&1
        await() { timeout 30 sh -c "until $1; do sleep 0.05; done" || echo "gave up waiting for: $1"; }
        "#;
    let cleanup = "\nkill -9 $(cat id); wait";
    machine()?.run(&[setup, script, cleanup].concat())
}

#[test]
fn command_that_cannot_be_signaled_is_reported() -> Result<()> {
    let output = as_root(
        r#"$user run job -- sh -c 'exec $other "$other_job"' 2>stderr &
        await '[ -s id ]'
        kill $!
        await 'grep --quiet "cannot send" stderr'
        cat id stderr"#,
    )?;
    let (id, stderr) = output.split_once('\n').unwrap_or_default();
    ensure!(stderr.contains(&format!("cannot send SIGTERM to {id} (sleep)")), "{output}");
    ensure!(stderr.contains(&format!("`sudo kill {id}`")), "{output}");
    Ok(())
}

#[test]
fn a_hidden_process_keeps_the_lock() -> Result<()> {
    let output = as_root(
        r#"unshare --mount --propagation private sh -c 'mount -t proc -o hidepid=2 proc /proc && exec "$@"' sh \
            $user run --leftovers 0 job -- sh -c '$other "$other_job" & until [ -s id ]; do sleep 0.05; done'
        echo "code $?"
        ./lockctl run -n job true
        echo "code $?"
        cat id"#,
    )?;
    let id = output.lines().last().unwrap_or_default();
    ensure!(output.contains("code 70") && output.contains("code 75"), "{output}");
    ensure!(output.contains(&format!("cannot kill {id} (hidden in /proc)")), "{output}");
    Ok(())
}
