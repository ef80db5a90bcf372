//! Libraries in other languages. Each runs in a small program that reads durations from stdin and prints its timings.

use std::{
    future::ready,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use futures_util::FutureExt as _;
use serde_json::json;
use test_cluster::{tools, zookeeper::Installation};

use crate::{
    load::{Keys, Shape},
    results::Skipped,
    sample::Record,
    subject::{Concurrency, Connected, Role, Subject},
};

/// The length of a first run that is discarded, because JIT-compiled languages start slowly.
const WARM_UP: Duration = Duration::from_secs(1);

const SOURCE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/peers");

/// Returns the subject for the `Mutex` of etcd's Go client.
pub(super) fn go_mutex(urls: &[String]) -> Result<Subject, Skipped> {
    let name = "etcd's Go Mutex";
    // Where `cargo xtask bench --peers` builds it.
    let program = tools::workspace_root().join("target/bench/etcd_mutex");
    if !program.exists() {
        let reason = "not built; install the Debian packages golang-go and golang-etcd-server-dev, then run \
                      `cargo xtask bench --peers`";
        return Err(Skipped { name: name.to_owned(), reason: reason.to_owned() });
    }
    let url = urls[0].clone();
    Ok(subject(name, vec![program.display().to_string()], move |Shape { tasks, keys, .. }, clients| {
        let config =
            json!({"urls": [url], "tasks": tasks, "clients": clients, "keys": name_of(keys), "hold_ms": 0});
        vec![config.to_string()]
    }))
}

pub(super) fn curator(urls: &[String]) -> Result<Subject, Skipped> {
    let skipped = |reason: String| Skipped { name: "Curator".to_owned(), reason };
    let jars = [tools::tools_root().join("usr/share/java"), PathBuf::from("/usr/share/java")];
    let jars = jars.into_iter().find(|jars| jars.join("curator-recipes.jar").exists()).ok_or_else(|| {
        skipped("not installed; install the Debian package libcurator-recipes-java".to_owned())
    })?;
    let java = Installation::find().map_err(|error| skipped(format!("{error:#}")))?;
    let jar_names = ["curator-recipes", "curator-framework", "curator-client", "guava", "failureaccess"];
    let curator_jars = jar_names.map(|name| jars.join(format!("{name}.jar")).display().to_string()).join(":");
    let argv = vec![
        java.java().display().to_string(),
        // Otherwise its connection logs drown out the tables.
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn".to_owned(),
        "-cp".to_owned(),
        format!("{curator_jars}:{}", java.class_path().display()),
        Path::new(SOURCE_DIR).join("Curator.java").display().to_string(),
    ];
    let url = urls[0].clone();
    Ok(subject("Curator", argv, move |Shape { tasks, keys, .. }, clients| {
        format!("{url} {tasks} {clients} {} 0", name_of(keys)).split(' ').map(str::to_owned).collect()
    }))
}

fn name_of(keys: Keys) -> &'static str {
    match keys {
        Keys::New => "new",
        Keys::Reused => "reused",
        Keys::Contended => "contended",
    }
}

/// Creates a subject that runs `argv`, followed by the arguments that `load_args` returns for a shape and client count.
fn subject(
    name: &'static str,
    argv: Vec<String>,
    load_args: impl Fn(Shape, usize) -> Vec<String> + Send + Sync + 'static,
) -> Subject {
    let load_args = Arc::new(load_args);
    let connect = move |Concurrency { clients, .. }| {
        let (argv, load_args) = (argv.clone(), Arc::clone(&load_args));
        let drive = move |shape, duration| {
            let argv = [&*argv, &*load_args(shape, clients)].concat();
            async move { tokio::task::spawn_blocking(move || run(&argv, duration)).await? }.boxed()
        };
        let connected = Connected { drive: Box::new(drive), close: ready(()).boxed() };
        ready(Ok(connected)).boxed()
    };
    Subject {
        name,
        role: Role::OtherLibrary,
        can_share_client: true,
        is_external: true,
        connect: Box::new(connect),
    }
}

fn run(argv: &[String], duration: Duration) -> Result<Record> {
    let mut command = Command::new(&argv[0]);
    let mut child =
        KillOnDrop(command.args(&argv[1..]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    let mut commands = child.0.stdin.take().context("it is piped")?;
    let mut lines = BufReader::new(child.0.stdout.take().context("it is piped")?).lines();
    let mut next =
        || lines.next().context("the process exited early; see above")?.context("cannot read its output");
    let ready = next()?;
    ensure!(ready == "ready", "expected the process to print \"ready\", but got {ready:?}");
    writeln!(commands, "{}", WARM_UP.as_millis())?;
    next()?;
    writeln!(commands, "{}", duration.as_millis())?;
    Ok(serde_json::from_str(&next()?)?)
}

/// A child process that is killed when this is dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // These fail if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses a shell script, because the real libraries are not installed everywhere.
    #[test]
    fn timings_are_read_from_an_external_program() -> Result<()> {
        let record = json!({
            "turns": [[[1, 2, 3, 4]]], "start": 0, "end": 9, "cpu": Duration::ZERO, "batch": 1, "contended": false,
        });
        let script = format!("echo ready; while read time; do echo '{record}'; done");
        let program = subject("peer", vec!["sh".into(), "-c".into(), script], |_, _| Vec::new());
        let runtime = tokio::runtime::Runtime::new()?;
        let connected = runtime.block_on((program.connect)(Concurrency { clients: 1, tasks: 1 }))?;
        let shape = Shape {
            tasks: 1,
            keys: Keys::New,
            hold: None,
            batch: 1,
            first_key: 0,
            extra_warm_up: Duration::ZERO,
        };
        assert_eq!(runtime.block_on((connected.drive)(shape, WARM_UP))?.sample().cycles, 1);
        Ok(())
    }
}
