//! A server process that is killed when the process that started it exits for any reason.

use std::{
    ffi::OsString,
    fs,
    io::{BufRead, BufReader, Write},
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rustix::process::Signal;
use tempfile::TempDir;

use super::{DATA, LOG, children, is_running, is_stopped, read_log, signal, wait_until_ready};
use crate::{Scaled, eventually};

/// A script that runs until its stdin is closed, which the operating system does when our process exits.
///
/// It must outlive our process, so it ignores the signals sent by a terminal or to an orphaned process group. It is the
/// server's parent, so the server's process ID can't be reused until the script has reaped it.
const WATCHDOG: &str = r#"
trap '' HUP INT QUIT TERM PIPE
directory=$1
log=$2
shift 2
server=
stop() {
    [ -n "$server" ] || return
    kill -KILL "$server"
    wait "$server"
    server=
}
while read -r action; do
    stop
    if [ "$action" = start ]; then
        "$@" </dev/null >>"$log" 2>&1 &
        server=$!
    fi
    echo "$server"
done
stop
rm -rf "$directory"
"#;

const SIGNAL_TIMEOUT: Scaled = Scaled::from_secs(10);

/// A server process, its directory and its watchdog.
#[derive(Debug)]
pub(crate) struct ServerProcess {
    watchdog: Mutex<Watchdog>,
    directory: TempDir,
}

#[derive(Debug)]
struct Watchdog {
    shell: Child,
    commands: Option<ChildStdin>,
    responses: BufReader<ChildStdout>,
    server: Option<u32>,
}

impl ServerProcess {
    /// Prepares to run `command_line`; nothing runs before [`start`](Self::start).
    pub(crate) fn new(directory: TempDir, command_line: &[OsString]) -> Result<ServerProcess> {
        let mut shell = Command::new("/bin/sh")
            .args(["-c", WATCHDOG, "test-cluster-watchdog"])
            .args([directory.path(), &directory.path().join(LOG)])
            .args(command_line)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .context("cannot run /bin/sh")?;
        let commands = shell.stdin.take();
        let responses = BufReader::new(shell.stdout.take().expect("stdout is piped"));
        let watchdog = Watchdog { shell, commands, responses, server: None };
        Ok(ServerProcess { watchdog: Mutex::new(watchdog), directory })
    }

    /// Kills the server if it is running, starts it, and waits until `probe` reports that it is ready.
    pub(crate) fn serve<T>(&self, name: &str, port: u16, probe: impl FnMut(u32) -> Result<T>) -> Result<T> {
        let pid = self.start()?;
        wait_until_ready(name, port, pid, self.directory(), probe)
    }

    /// Kills the server if it is running, starts it, and returns its process ID.
    pub(crate) fn start(&self) -> Result<u32> {
        self.kill()?;
        let mut watchdog = self.watchdog.lock();
        watchdog.send("start")?;
        watchdog.server.context("the watchdog did not report which process it started")
    }

    /// Kills the server and its child processes, and reaps it.
    pub(crate) fn kill(&self) -> Result<()> {
        if let Some(pid) = self.pid().filter(|pid| !children(*pid).is_empty()) {
            // A paused server can't spawn new children or react to their exit.
            self.pause()?;
            eventually("the server's child processes to exit", SIGNAL_TIMEOUT.get(), || {
                signal_children(pid, Signal::KILL)?;
                ensure!(children(pid).is_empty(), "some are still running");
                Ok(())
            })?;
        }
        self.watchdog.lock().send("stop")
    }

    /// Removes the server's data. The server must not be running.
    pub(crate) fn remove_data(&self) -> Result<()> {
        let data = self.directory().join(DATA);
        fs::remove_dir_all(&data)
            .and_then(|()| fs::create_dir(&data))
            .with_context(|| format!("cannot empty {}", data.display()))
    }

    /// Pauses the server and its children, and waits until the server has stopped.
    pub(crate) fn pause(&self) -> Result<()> {
        // Stop the parent first, so that it can't spawn more children.
        let pid = self.signal(Signal::STOP, |pid| {
            ensure!(is_stopped(pid), "process {pid} has not stopped");
            Ok(pid)
        })?;
        signal_children(pid, Signal::STOP)
    }

    /// Resumes a paused server.
    pub(crate) fn resume(&self) -> Result<()> {
        self.pid().map_or(Ok(()), |pid| signal_children(pid, Signal::CONT))?;
        self.signal(Signal::CONT, |pid| {
            ensure!(!is_stopped(pid), "process {pid} is still stopped");
            Ok(())
        })
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.watchdog.lock().server
    }

    pub(crate) fn log(&self) -> String {
        read_log(self.directory())
    }

    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Sends a signal and waits until `check` succeeds. Holds the mutex throughout, so that no other thread replaces
    /// the process.
    fn signal<T>(&self, number: Signal, check: impl Fn(u32) -> Result<T>) -> Result<T> {
        let watchdog = self.watchdog.lock();
        let pid = watchdog.server.context("the server was killed; restart it first")?;
        ensure!(is_running(pid), "the server (process {pid}) exited unexpectedly; see its log");
        signal(pid, number)?;
        eventually("a signal to take effect", SIGNAL_TIMEOUT.get(), || check(pid))
    }
}

/// Signals the children of `pid`, ignoring any that exit in the meantime.
fn signal_children(pid: u32, number: Signal) -> Result<()> {
    let send =
        |child| signal(child, number).or_else(|error| if is_running(child) { Err(error) } else { Ok(()) });
    children(pid).into_iter().try_for_each(send)
}

impl Watchdog {
    fn send(&mut self, command: &str) -> Result<()> {
        let mut response = String::new();
        let commands = self.commands.as_mut().expect("the pipe is open until drop");
        writeln!(commands, "{command}")
            .and_then(|()| self.responses.read_line(&mut response))
            .context("the server's watchdog has exited")?;
        self.server = response.trim().parse().ok();
        Ok(())
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.commands = None;
        if let Err(error) = self.shell.wait() {
            eprintln!("cannot wait for the watchdog of a server: {error}");
        }
    }
}
