//! Runs a service from this workspace as a separate process, which tests can terminate, kill and pause.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use crate::{
    eventually, ports,
    process::{self, LOG, ServerProcess, is_running, signal},
    servers::impl_server,
};

/// A program that listens on a free port, and prints its URL when it is ready.
///
/// Dropping the handle kills the process. The same happens when our process is killed.
#[derive(Debug)]
pub struct Program {
    server: ServerProcess,
    port: u16,
}

impl_server!(Program);

impl Program {
    /// Starts `program` with `variables` in its environment, and with `LISTEN_AT` set to the address that it must
    /// listen on. Waits until the program has printed that address as `http://…`.
    pub fn start(program: impl AsRef<Path>, variables: &[(&str, String)]) -> Result<Program> {
        ports::retry_on_conflict(|| {
            let directory = process::directory("program")?;
            let port = ports::free()?;
            let listen_at = ("LISTEN_AT", ports::loopback(port).to_string());
            let mut argv = vec![OsString::from("env")];
            argv.extend(
                [&listen_at]
                    .into_iter()
                    .chain(variables)
                    .map(|(name, value)| format!("{name}={value}").into()),
            );
            argv.push(program.as_ref().into());
            let program = Program { server: ServerProcess::new(directory, &argv)?, port };
            program.restart()?;
            Ok(program)
        })
    }

    /// Returns the port where it listens. It stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the file that contains the program's output. It is removed when this handle is dropped.
    pub fn log_file(&self) -> PathBuf {
        self.server.directory().join(LOG)
    }

    /// Sends SIGTERM and waits until the program exits. A program without a handler ignores the signal, because it
    /// inherits that setting from its watchdog.
    pub fn terminate(&self, timeout: Duration) -> Result<()> {
        let pid = self.server.pid().context("the program was killed")?;
        signal(pid, Signal::TERM)?;
        eventually("the program to exit", timeout, || {
            ensure!(!is_running(pid), "process {pid} is still running");
            Ok(())
        })
    }

    /// Kills the program if it is running, restarts it, and waits until it is ready.
    pub fn restart(&self) -> Result<()> {
        self.kill()?;
        let log_start = self.log().len();
        let url = format!("http://{}", self.address());
        self.server.serve("the program", self.port, |_| {
            ensure!(
                self.log().get(log_start..).is_some_and(|log| log.contains(&url)),
                "it has not written {url}"
            );
            Ok(())
        })
    }
}
