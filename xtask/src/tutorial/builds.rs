//! Builds the later examples in the background, while the earlier ones wait for servers and leases.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        mpsc::{self, Receiver},
    },
    thread::{self, Scope},
    time::Duration,
};

use anyhow::{Result, ensure};

use crate::util::{
    artifacts,
    progress::{self, Progress, Running, read, tail},
    workspace,
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Builds that run one at a time, in order. Dropping this stops them.
pub(super) struct Builds {
    started: Receiver<(&'static str, Result<Arc<Running>>)>,
}

impl Builds {
    /// Starts to build `examples`, each of which is a name and the arguments for cargo.
    pub(super) fn start<'scope>(
        scope: &'scope Scope<'scope, '_>,
        examples: Vec<(&'static str, String)>,
    ) -> Self {
        let (sender, started) = mpsc::channel();
        scope.spawn(move || {
            for (name, arguments) in examples {
                let command =
                    artifacts::command(arguments.split(' ')).stdin_null().stdout_path(messages(name));
                let build = progress::start(&command, &log(name)).map(Arc::new);
                // The receiver owns the build, so that it can stop it.
                let watched = build.as_ref().map(Arc::downgrade).unwrap_or_default();
                if sender.send((name, build)).is_err() {
                    return;
                }
                while watched.upgrade().is_some_and(|build| build.is_alive()) {
                    thread::sleep(POLL_INTERVAL);
                }
            }
        });
        Self { started }
    }

    /// Waits until the example `name` is built, and returns its path. Stops the builds of skipped examples.
    pub(super) fn wait_for(&self, name: &str) -> Result<PathBuf> {
        let progress = Progress::start("build");
        let (_, build) =
            self.started.iter().find(|(next, _)| *next == name).expect("the examples run in the same order");
        let succeeded = progress.wait(&*build?, &log(name))?;
        progress.finish(succeeded);
        ensure!(
            succeeded,
            "cannot build {name}:\n{}\nFull output: {}",
            tail(&log(name)),
            log(name).display()
        );
        artifacts::find_program(name, &read(&messages(name)))
    }
}

fn log(name: &str) -> PathBuf {
    workspace::target().join(format!("tutorial/{name}.log"))
}

fn messages(name: &str) -> PathBuf {
    log(name).with_extension("jsonl")
}
