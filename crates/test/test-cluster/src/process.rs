//! Starts, inspects and signals server processes, which never outlive the test.

mod server;

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use tempfile::TempDir;

use crate::{Scaled, eventually};

pub(crate) use server::ServerProcess;

/// The name of the log file in a server's directory.
pub(crate) const LOG: &str = "server.log";

/// The subdirectory for a server's data. Everything else in its directory survives `restart_without_data`.
pub(crate) const DATA: &str = "data";

const SHOWN_LOG_LINES: usize = 30;

/// A JVM needs a second of CPU time to start, and tests start several concurrently.
const READY_TIMEOUT: Scaled = Scaled::from_secs(60);

/// The environment variable that sets where servers store their data. The default is the temporary directory.
pub const DATA_VARIABLE: &str = "TEST_SERVERS_DATA";

/// Enough space for many concurrent servers. Each etcd server preallocates 64 MB for its log.
const MIN_TMPFS_SPACE: u64 = 4 << 30;

/// The largest soft limit on open files that every version of macOS accepts, even if it reports no hard limit.
const MAX_OPEN_FILES: u64 = 10_240;

/// Raises the soft limit on open files, for this process and for those that it starts later.
///
/// The limit is usually 1,024 on Linux and 256 on macOS, and a single test can need over a thousand connections or lock
/// files. Starting a server or a proxy calls this function.
pub fn raise_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted: u64 = maximum.unwrap_or(u64::MAX).min(MAX_OPEN_FILES);
    if current.is_some_and(|current| current < wanted) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
            .expect("any process may raise its soft limit up to the hard one");
    }
}

/// Returns a directory on tmpfs, if it has enough space. Servers that sync every write respond slowly on a busy disk.
pub fn tmpfs_dir() -> Option<&'static Path> {
    let tmpfs = Path::new("/dev/shm");
    let space = rustix::fs::statvfs(tmpfs).ok()?;
    (space.f_bavail * space.f_frsize >= MIN_TMPFS_SPACE).then_some(tmpfs)
}

/// Creates a temporary directory for a server.
pub(crate) fn directory(name: &str) -> Result<TempDir> {
    Ok(tempfile::Builder::new().prefix(&format!("test-{name}-")).tempdir_in(directories())?)
}

/// Returns the parent of all server directories.
pub(crate) fn directories() -> PathBuf {
    env::var_os(DATA_VARIABLE).map_or_else(tempfile::env::temp_dir, PathBuf::from)
}

/// Waits until `probe` reports that process `pid` is ready. If the process exits or the wait times out, the error
/// includes its log.
pub(crate) fn wait_until_ready<T>(
    name: &str,
    port: u16,
    pid: u32,
    directory: &Path,
    mut probe: impl FnMut(u32) -> Result<T>,
) -> Result<T> {
    wait_while_running(pid, &format!("{name} to be ready"), READY_TIMEOUT.get(), || probe(pid)).with_context(|| {
        format!(
            "{name} did not start on port {port}. If the end of its log names a setting or a port, choose another one; \
             if it names a library or a class, run `cargo xtask setup`. The log:\n{}\ncause",
            log_tail(directory)
        )
    })
}

/// Like [`eventually`], but fails as soon as process `pid` has exited. That is not reported as a timeout, because a
/// slow machine can't cause it.
pub fn wait_while_running<T>(
    pid: u32,
    what: &str,
    timeout: Duration,
    mut probe: impl FnMut() -> Result<T>,
) -> Result<T> {
    let outcome: Result<T> = eventually(what, timeout, || {
        // Check this first, so that the last probe sees everything that the process did.
        let was_running = is_running(pid);
        match probe() {
            Err(status) if was_running => Err(status),
            result => Ok(result),
        }
    })?;
    outcome.with_context(|| format!("the process exited while waiting for {what}"))
}

/// Returns whether process `pid` exists and has not exited. A zombie counts as exited.
pub fn is_running(pid: u32) -> bool {
    state(pid).is_some_and(|state| !matches!(state, 'Z' | 'X'))
}

/// Returns whether a process is stopped, for example by SIGSTOP.
pub fn is_stopped(pid: u32) -> bool {
    state(pid) == Some('T')
}

/// Sends a signal to a process.
pub fn signal(pid: u32, signal: Signal) -> Result<()> {
    let id = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .with_context(|| format!("{pid} is not a valid process ID"))?;
    kill_process(id, signal).with_context(|| format!("cannot send a signal to process {pid}"))
}

/// Returns the running child processes of `pid`.
pub fn children(pid: u32) -> Vec<u32> {
    let listing: String = if cfg!(target_os = "linux") {
        // Each thread only lists the processes that it has started itself.
        let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        threads.flat_map(|thread| fs::read_to_string(thread.path().join("children"))).collect()
    } else {
        let output = Command::new("pgrep").args(["-P", &pid.to_string()]).output();
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
    };
    let pids = listing.split_whitespace().flat_map(str::parse);
    pids.filter(|pid| is_running(*pid)).collect()
}

/// Returns the last lines of the log in `dir`, indented for use in an error message.
pub(crate) fn log_tail(dir: &Path) -> String {
    let log = read_log(dir);
    let lines: Vec<&str> = log.lines().collect();
    let shown = &lines[lines.len().saturating_sub(SHOWN_LOG_LINES)..];
    if shown.is_empty() { "  (it is empty)".to_owned() } else { format!("  {}", shown.join("\n  ")) }
}

pub(crate) fn read_log(dir: &Path) -> String {
    fs::read(dir.join(LOG)).map(|log| String::from_utf8_lossy(&log).into_owned()).unwrap_or_default()
}

/// Returns the process state code, such as R, S, D, T (stopped) or Z (zombie).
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
