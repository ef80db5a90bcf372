//! Processes of other users: lockctl may not end them, and does not always see them. It takes root to start some.

use anyhow::{Result, ensure};

use crate::machine;

/// Runs `script` in a directory of its own on a machine. `$user lockctl` is what a user calls who may start processes
/// as another user, by `$other`; the first of these notes its id in the file `id`.
fn as_root(script: &str) -> Result<String> {
    let begin = r#"dir=$(mktemp -d) && cd "$dir" && chmod 1777 . && cp /usr/local/bin/lockctl . || exit
        user="setpriv --reuid 1000 --regid 1000 --clear-groups --inh-caps=+setuid --ambient-caps=+setuid ./lockctl"
        other="setpriv --reuid 1001 --inh-caps=-all --ambient-caps=-all sh -c"
        export other other_job='echo $$ >id; exec sleep 1000' LOCKCTL_AT="file:$dir/locks" XDG_CONFIG_HOME="$dir"
        exec 2>&1
        await() { timeout 30 sh -c "until $1; do sleep 0.05; done" || echo "in vain: $1"; }
        "#;
    let end = "\nkill -9 $(cat id); wait";
    machine()?.run(&[begin, script, end].concat())
}

#[test]
fn an_unreachable_command_is_named() -> Result<()> {
    let out = as_root(
        r#"$user run job -- sh -c 'exec $other "$other_job"' 2>said &
        await '[ -s id ]'
        kill $!
        await 'grep --quiet "cannot send" said'
        cat id said"#,
    )?;
    let (id, said) = out.split_once('\n').unwrap_or_default();
    ensure!(said.contains(&format!("cannot send SIGTERM to {id} (sleep)")), "{out}");
    ensure!(said.contains(&format!("`sudo kill {id}`")), "{out}");
    Ok(())
}

#[test]
fn a_hidden_process_keeps_the_lock() -> Result<()> {
    let out = as_root(
        r#"unshare --mount --propagation private sh -c 'mount -t proc -o hidepid=2 proc /proc && exec "$@"' sh \
            $user run --leftovers 0 job -- sh -c '$other "$other_job" & until [ -s id ]; do sleep 0.05; done'
        echo "code $?"
        ./lockctl run -n job true
        echo "code $?"
        cat id"#,
    )?;
    let id = out.lines().last().unwrap_or_default();
    ensure!(out.contains("code 70") && out.contains("code 75"), "{out}");
    ensure!(out.contains(&format!("cannot kill {id} (hidden in /proc)")), "{out}");
    Ok(())
}
