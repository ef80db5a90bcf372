//! Controls a process that locks one key, whichever library it uses.
//!
//! The process prints `ready` when it has connected. It then reads the commands `lock` and `unlock`, one per line, and
//! echoes each when it has succeeded. Our own clients also accept `close`. If a call fails, the process exits.

use std::{
    ffi::OsString,
    io::{BufRead, BufReader, Write},
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use test_cluster::{Scaled, timing::TIMED_OUT};

pub(crate) const TIMEOUT: Scaled = Scaled::from_secs(60);

/// Kills its own process group when its stdin is closed or the client exits, so that no process outlives the test.
const WATCHDOG: &str = r#"{ cat; kill -KILL 0; } | { "$@"; kill -KILL 0; }"#;

/// A running client. Dropping it kills the process and its children with SIGKILL.
pub(crate) struct Client {
    argv: Vec<OsString>,
    watchdog: Child,
    responses: Receiver<String>,
}

impl Client {
    pub(crate) fn start(argv: &[OsString]) -> Result<Self> {
        let mut watchdog: Child = Command::new("/bin/sh")
            .args(["-c", WATCHDOG, "interop-watchdog"])
            .args(argv)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .context("cannot run /bin/sh")?;
        let lines = BufReader::new(watchdog.stdout.take().expect("stdout is piped")).lines();
        let (sender, responses) = mpsc::channel::<String>();
        thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let client = Self { argv: argv.to_vec(), watchdog, responses };
        client.wait_for("ready")?;
        Ok(client)
    }

    pub(crate) fn call(&self, command: &str) -> Result<()> {
        self.send(command)?;
        self.wait_for(command)
    }

    pub(crate) fn send(&self, command: &str) -> Result<()> {
        writeln!(self.watchdog.stdin.as_ref().expect("stdin is piped"), "{command}")
            .with_context(|| format!("cannot send `{command}` to {:?}", self.argv))
    }

    pub(crate) fn wait_for(&self, expected: &str) -> Result<()> {
        ensure!(
            self.responds_within(expected, TIMEOUT.get())?,
            "{TIMED_OUT} waited {TIMEOUT:?} for `{expected}` from {:?}",
            self.argv
        );
        Ok(())
    }

    pub(crate) fn responds_within(&self, expected: &str, timeout: Duration) -> Result<bool> {
        match self.responses.recv_timeout(timeout) {
            Ok(response) if response == expected => Ok(true),
            Ok(response) => bail!("expected `{expected}` from {:?}, but got: {response}", self.argv),
            Err(RecvTimeoutError::Timeout) => Ok(false),
            Err(RecvTimeoutError::Disconnected) => {
                bail!("{:?} exited before it printed `{expected}`; see above", self.argv)
            }
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // `wait` closes stdin first. It only fails if the process has already been reaped.
        let _ = self.watchdog.wait();
    }
}
