//! Locks across real processes. The test binary spawns copies of itself, and kills them.

use std::{
    env,
    io::{self, BufRead, BufReader, Read},
    path::Path,
    process::{Child, ChildStderr, Command, Stdio},
    time::Instant,
};

use lock_conformance::test_subprocess;
use lock_core::OptionalExt;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, setrlimit, test_kill_process};
use test_cluster::timing::TIMED_OUT;

use super::*;

/// The environment variable that passes a role and a lock directory to a subprocess.
const ROLE: &str = "LOCK_FILE_TEST_ROLE";

/// A median below this shows that waiters are notified. Otherwise, they would only poll once per second.
const MAX_MEDIAN_HANDOFF: Duration = Duration::from_millis(300);

/// The entry point of a subprocess. It reports to the test on stderr, and runs until its stdin is closed.
#[test]
fn subprocess_main() {
    let Ok(role) = env::var(ROLE) else { return };
    let (role, directory) = role.split_once(' ').expect("two words");
    if role == "open" {
        return eprintln!("{:?}", FileLocker::open(directory).map_err(|error| error.to_string()).err());
    }
    let locks = FileLocker::open(directory).expect("a local directory");
    let mut grandchild = None;
    let mut held = Vec::new();
    match role {
        "hold" | "hold-and-start" => {
            held.push(locks.try_lock_now(KEY).expect("the key is free"));
            if role == "hold-and-start" {
                // The child inherits stdin, so it runs until the test closes that.
                let child = grandchild.insert(process(directory, "idle").spawn().expect("another process"));
                eprintln!("{}", child.id());
            }
            eprintln!("{}", held[0].fencing_token());
        }
        "read" => {
            held.push(locks.try_lock_shared_now(KEY).expect("there is no writer"));
            eprintln!("{}", held[0].fencing_token());
        }
        "few-files" => {
            let limit = Rlimit { current: Some(30), ..getrlimit(Resource::Nofile) };
            setrlimit(Resource::Nofile, limit).expect("a lower limit");
            let error = loop {
                match locks.try_lock_now(&held.len().to_string()).optional() {
                    Ok(guard) => held.push(guard.expect("the key is free")),
                    Err(error) => break error,
                }
            };
            held.pop();
            let again = locks.try_lock_now("again").optional().is_ok_and(|guard| guard.is_some());
            eprintln!("{:?}: {error}, then {again}", error.kind());
        }
        _ => {}
    }
    let _ = io::stdin().read_to_end(&mut Vec::new());
    if let Some(mut grandchild) = grandchild {
        let _ = grandchild.wait();
    }
}

fn process(directory: impl AsRef<Path>, role: &str) -> Command {
    let mut command = test_subprocess("processes::subprocess_main");
    command.env(ROLE, format!("{role} {}", directory.as_ref().display())).stdout(Stdio::null());
    command
}

/// A subprocess that is killed when this value is dropped.
struct Subprocess(Child, BufReader<ChildStderr>);

impl Subprocess {
    fn start(directory: &TempDir, role: &str) -> Self {
        let mut command = process(directory, role);
        let mut child =
            command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("another process");
        let output = BufReader::new(child.stderr.take().expect("it is piped"));
        Self(child, output)
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.1.read_line(&mut line).expect("the subprocess responds");
        assert!(line.ends_with('\n'), "the subprocess responds before it exits");
        line.trim_end().to_owned()
    }

    fn number(&mut self) -> u64 {
        self.line().parse().expect("a number")
    }
}

impl Drop for Subprocess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_acquires_promptly_after_the_holder_is_killed() {
    let (directory, locks) = locks();
    let mut times = Vec::new();
    for round in 0..20 {
        let mut holder = Subprocess::start(&directory, "hold");
        let token = holder.number();
        let waiter = wait(&locks, KEY);
        // why: in most rounds, the waiter should be asleep by then, with a poll interval that has grown
        tokio::time::sleep(Duration::from_millis(5 * (round % 8))).await;
        let killed_at = Instant::now();
        holder.0.kill().unwrap();
        let guard = served(waiter).await;
        times.push(killed_at.elapsed());
        assert!(guard.fencing_token().get() > token, "tokens must increase: {token}, then {guard:?}");
        guard.release().await.unwrap();
    }
    times.sort();
    assert!(
        times[times.len() / 2] < MAX_MEDIAN_HANDOFF,
        "{TIMED_OUT} waiters must be woken; they waited {times:?}"
    );
}

#[test]
fn tokens_increase_after_the_directory_is_deleted() {
    let (directory, locks) = locks();
    let mut last = 0;
    for round in 0..6 {
        let token = if round % 2 == 0 {
            // Dropping the subprocess kills it and waits for it to exit, which releases its lock.
            Subprocess::start(&directory, "hold").number()
        } else {
            locks.try_lock_now(KEY).expect("the key is free").fencing_token().get()
        };
        assert!(token > last, "tokens must increase: {last}, then {token}");
        last = token;
        if round > 2 {
            fs::remove_dir_all(directory.path()).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn child_processes_do_not_inherit_the_lock() {
    let (directory, locks) = locks();
    let mut holder = Subprocess::start(&directory, "hold-and-start");
    let grandchild = holder.number();
    let token = holder.number();
    assert!(locks.try_lock_now(KEY).optional().unwrap().is_none(), "the holder is still running");
    assert_eq!(
        locks.holder(KEY).await.unwrap().and_then(|holder| holder.identity).expect("it is held").pid,
        holder.0.id()
    );
    // Keep stdin open, so that the holder's child keeps running.
    let input = holder.0.stdin.take();
    holder.0.kill().unwrap();
    let guard = served(wait(&locks, KEY)).await;
    assert!(guard.fencing_token().get() > token);
    let pid = Pid::from_raw(grandchild.try_into().unwrap()).unwrap();
    test_kill_process(pid).expect("the holder's child is still running");
    drop(input);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn only_living_readers_are_shown() {
    let (directory, locks) = locks();
    let mut readers: Vec<(u64, Subprocess)> = Vec::new();
    for _ in 0..2 {
        let mut reader = Subprocess::start(&directory, "read");
        readers.push((reader.number(), reader));
    }
    while let Some((token, oldest)) = readers.first() {
        let holder = lock_file::Locker::holder(&locks, KEY).await.unwrap().expect("it is held");
        assert_eq!((holder.readers, holder.fencing_token.get()), (Some(readers.len()), *token));
        assert_eq!(holder.identity.unwrap().pid, oldest.0.id());
        drop(readers.remove(0));
    }
    assert_eq!(lock_file::Locker::holder(&locks, KEY).await.unwrap(), None);
}

#[test]
fn the_open_file_limit_is_reported() {
    let response = Subprocess::start(&tempdir().unwrap(), "few-files").line();
    let expected = format!("{:?}: ", ErrorKind::Unavailable);
    assert!(response.starts_with(&expected) && response.contains("ulimit -n"), "{response}");
    assert!(response.ends_with("then true"), "a release closes its file: {response}");
}

/// Tests cannot rely on a network file system, so this uses /proc, which is not on the allowlist either.
#[cfg(target_os = "linux")]
#[test]
fn a_directory_can_be_declared_local() {
    for (local, is_accepted) in [("", false), ("/mnt:/pro", false), ("/mnt:/proc", true)] {
        let output = process("/proc/self", "open").env("LOCK_FILE_LOCAL", local).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(stderr.contains("the file system is proc"), !is_accepted, "{local:?}: {stderr}");
        assert_eq!(stderr.trim() == "None", is_accepted, "{local:?}: {stderr}");
    }
}
