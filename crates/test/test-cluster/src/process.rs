//! Server processes, which never outlive the test, and their signals.

mod watched;

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{Scaled, eventually};

pub(crate) use watched::Watched;

/// The log of a server, inside the directory it was given.
pub(crate) const LOG: &str = "server.log";

/// What a server writes goes here; all else in its directory survives `restart_without_data`.
pub(crate) const DATA: &str = "data";

const SHOWN_LOG_LINES: usize = 30;

/// A Java machine takes a second of processor time to start, and tests start several at once.
const READY_BOUND: Scaled = Scaled::from_secs(60);

/// Names the directory below which servers keep their data, in place of that for temporary files.
pub const DATA_VARIABLE: &str = "TEST_SERVERS_DATA";

/// What many servers write at once: each etcd reserves 64 MB for its log.
const MEMORY_FOR_DATA: u64 = 4 << 30;

/// Returns a directory in memory, if there is a large one: servers that sync each write answer late on a busy disk.
pub fn tmpfs_dir() -> Option<&'static Path> {
    let memory = Path::new("/dev/shm");
    let space = rustix::fs::statvfs(memory).ok()?;
    (space.f_bavail * space.f_frsize >= MEMORY_FOR_DATA).then_some(memory)
}

/// A directory for a server of one's own.
pub(crate) fn directory(name: &str) -> Result<TempDir> {
    Ok(tempfile::Builder::new().prefix(&format!("test-{name}-")).tempdir_in(directories())?)
}

/// Where the directories of servers are.
pub(crate) fn directories() -> PathBuf {
    env::var_os(DATA_VARIABLE).map_or_else(tempfile::env::temp_dir, PathBuf::from)
}

/// Waits until `probe` finds process `pid` ready. If the process ends before, or is too slow, the error shows its log.
pub(crate) fn wait_until_ready<T>(
    name: &str,
    port: u16,
    pid: u32,
    directory: &Path,
    mut probe: impl FnMut(u32) -> Result<T>,
) -> Result<T> {
    eventually(&format!("{name} to be ready"), READY_BOUND.get(), || match probe(pid) {
        Err(status) if is_running(pid) => Err(status),
        result => Ok(result),
    })
    .and_then(|outcome| outcome.with_context(|| format!("{name} ended while it was starting")))
    .with_context(|| {
        format!(
            "{name} did not start on port {port}. If the end of its log names a setting or a port, choose another one; \
             if it names a library or a class, run `cargo xtask setup`. The log:\n{}\nwhat happened",
            log_tail(directory)
        )
    })
}

/// Returns whether a process with this id exists and has not ended; one that is merely not reaped yet has ended.
pub fn is_running(pid: u32) -> bool {
    state(pid).is_some_and(|state| !matches!(state, 'Z' | 'X'))
}

/// Returns whether a process stands still, as after SIGSTOP.
pub fn is_stopped(pid: u32) -> bool {
    state(pid) == Some('T')
}

/// Sends a signal to a process.
pub fn signal(pid: u32, signal: Signal) -> Result<()> {
    let id =
        i32::try_from(pid).ok().and_then(Pid::from_raw).with_context(|| format!("{pid} is no process id"))?;
    kill_process(id, signal).with_context(|| format!("cannot send a signal to process {pid}"))
}

/// The processes that `pid` has started and that have not ended.
pub(crate) fn children(pid: u32) -> Vec<u32> {
    let listed = if cfg!(target_os = "linux") {
        fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()
    } else {
        let found = Command::new("pgrep").args(["-P", &pid.to_string()]).output();
        found.ok().map(|found| String::from_utf8_lossy(&found.stdout).into_owned())
    };
    let pids = listed.iter().flat_map(|pids| pids.split_whitespace()).flat_map(str::parse);
    pids.filter(|pid| is_running(*pid)).collect()
}

/// The end of the log in `dir`, indented, for the error of a server that did not start.
pub(crate) fn log_tail(dir: &Path) -> String {
    let log = read_log(dir);
    let lines: Vec<&str> = log.lines().collect();
    let shown = &lines[lines.len().saturating_sub(SHOWN_LOG_LINES)..];
    if shown.is_empty() { "  (it is empty)".to_owned() } else { format!("  {}", shown.join("\n  ")) }
}

pub(crate) fn read_log(dir: &Path) -> String {
    fs::read(dir.join(LOG)).map(|log| String::from_utf8_lossy(&log).into_owned()).unwrap_or_default()
}

/// The letter for what the process does: R, S, D, T (stopped), Z (ended, not reaped).
fn state(pid: u32) -> Option<char> {
    if cfg!(target_os = "linux") {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The state follows the name, which is in parentheses and may contain some itself.
        stat.rsplit_once(") ")?.1.chars().next()
    } else {
        let output = Command::new("ps").args(["-o", "state=", "-p", &pid.to_string()]).output().ok()?;
        String::from_utf8_lossy(&output.stdout).trim().chars().next()
    }
}
