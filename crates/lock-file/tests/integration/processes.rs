//! Locks among real processes: this test, run again, whose processes are killed and outlived.

use std::{
    env,
    io::{self, BufRead, BufReader, Read},
    path::Path,
    process::{Child, ChildStderr, Command, Stdio},
    time::Instant,
};

use lock_conformance::test_subprocess;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, setrlimit, test_kill_process};
use test_cluster::timing::TIMED_OUT;

use super::*;

/// The variable that makes this program another process, with what it does, and the directory of the locks.
const ROLE: &str = "LOCK_FILE_TEST_ROLE";

/// Half of the hand-overs must take less, so that they come by a notice: without, waiters look once per second.
const TYPICAL: Duration = Duration::from_millis(300);

/// What the other processes do. Each line that they print answers the test; each lives until its input ends.
#[test]
fn another_process_obeys() {
    let Ok(role) = env::var(ROLE) else { return };
    let (role, directory) = role.split_once(' ').expect("two words");
    if role == "open" {
        return eprintln!("{:?}", FileLocker::open(directory).map_err(|error| error.to_string()).err());
    }
    let locks = FileLocker::open(directory).expect("a local directory");
    let (mut started, mut held) = (None, Vec::new());
    match role {
        "hold" | "hold-and-start" => {
            held.push(locks.try_lock_now(KEY).expect("a try").expect("the key is free"));
            if role == "hold-and-start" {
                // It inherits the input too, and so lives as long as the test wants.
                let child = started.insert(process(directory, "idle").spawn().expect("another process"));
                eprintln!("{}", child.id());
            }
            eprintln!("{}", held[0].fencing_token());
        }
        "read" => {
            held.push(locks.try_lock_shared_now(KEY).expect("a try").expect("there is no writer"));
            eprintln!("{}", held[0].fencing_token());
        }
        "few-files" => {
            let limit = Rlimit { current: Some(30), ..getrlimit(Resource::Nofile) };
            setrlimit(Resource::Nofile, limit).expect("a lower limit");
            let error = loop {
                match locks.try_lock_now(&held.len().to_string()) {
                    Ok(guard) => held.push(guard.expect("the key is free")),
                    Err(error) => break error,
                }
            };
            held.pop();
            let again = locks.try_lock_now("again").is_ok_and(|guard| guard.is_some());
            eprintln!("{:?}: {error}, then {again}", error.kind());
        }
        _ => {}
    }
    let _ = io::stdin().read_to_end(&mut Vec::new());
    if let Some(mut started) = started {
        let _ = started.wait();
    }
}

fn process(directory: impl AsRef<Path>, role: &str) -> Command {
    let mut command = test_subprocess("processes::another_process_obeys");
    command.env(ROLE, format!("{role} {}", directory.as_ref().display())).stdout(Stdio::null());
    command
}

/// Another process. Dropped, it is killed.
struct Other(Child, BufReader<ChildStderr>);

impl Other {
    fn start(directory: &TempDir, role: &str) -> Self {
        let mut command = process(directory, role);
        let mut child =
            command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("another process");
        let output = BufReader::new(child.stderr.take().expect("it is piped"));
        Self(child, output)
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.1.read_line(&mut line).expect("a process answers");
        assert!(line.ends_with('\n'), "a process answers before it ends");
        line.trim_end().to_owned()
    }

    fn number(&mut self) -> u64 {
        self.line().parse().expect("a number")
    }
}

impl Drop for Other {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_holder_is_succeeded_at_once() {
    let (directory, locks) = locks();
    let mut times = Vec::new();
    for round in 0..20 {
        let mut holder = Other::start(&directory, "hold");
        let (token, waiter) = (holder.number(), wait(&locks, KEY));
        // why: the waiter's task is to sleep by then, in most rounds, and after as long as it may
        tokio::time::sleep(Duration::from_millis(5 * (round % 8))).await;
        let killed = Instant::now();
        holder.0.kill().unwrap();
        let guard = served(waiter).await;
        times.push(killed.elapsed());
        assert!(guard.fencing_token().get() > token, "tokens must grow: {token}, then {guard:?}");
        guard.release().await.unwrap();
    }
    times.sort();
    assert!(times[times.len() / 2] < TYPICAL, "{TIMED_OUT} waiters must be woken; they waited {times:?}");
}

#[test]
fn tokens_grow_past_a_deleted_directory() {
    let (directory, locks) = locks();
    let mut last = 0;
    for round in 0..6 {
        let token = if round % 2 == 0 {
            // Dropped, it is killed, and its lock is gone when that was waited for.
            Other::start(&directory, "hold").number()
        } else {
            locks.try_lock_now(KEY).unwrap().expect("the key is free").fencing_token().get()
        };
        assert!(token > last, "tokens must grow: {last}, then {token}");
        last = token;
        if round > 2 {
            fs::remove_dir_all(directory.path()).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_holder_started_keeps_no_lock() {
    let (directory, locks) = locks();
    let mut holder = Other::start(&directory, "hold-and-start");
    let (started, token) = (holder.number(), holder.number());
    assert!(locks.try_lock_now(KEY).unwrap().is_none(), "the holder lives");
    assert_eq!(locks.holder(KEY).unwrap().expect("it is held").pid, holder.0.id());
    // The input stays open, so that what it started lives on.
    let input = holder.0.stdin.take();
    holder.0.kill().unwrap();
    let guard = served(wait(&locks, KEY)).await;
    assert!(guard.fencing_token().get() > token);
    let pid = Pid::from_raw(started.try_into().unwrap()).unwrap();
    test_kill_process(pid).expect("what the holder started is still there");
    drop(input);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn only_living_readers_are_shown() {
    let (directory, locks) = locks();
    let mut readers: Vec<(u64, Other)> = Vec::new();
    for _ in 0..2 {
        let mut reader: Other = Other::start(&directory, "read");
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
fn too_many_open_files_are_named() {
    let answer = Other::start(&tempdir().unwrap(), "few-files").line();
    let expected = format!("{:?}: ", ErrorKind::Unavailable);
    assert!(answer.starts_with(&expected) && answer.contains("ulimit -n"), "{answer}");
    assert!(answer.ends_with("then true"), "a released lock gives its file back: {answer}");
}

/// No test can count on a network file system. The table of processes is not known to be a place for locks either.
#[cfg(target_os = "linux")]
#[test]
fn somebody_vouches_for_shared_file_systems() {
    for (local, is_taken) in [("", false), ("/mnt:/pro", false), ("/mnt:/proc", true)] {
        let opened = process("/proc/self", "open").env("LOCK_FILE_LOCAL", local).output().unwrap();
        let said = String::from_utf8_lossy(&opened.stderr);
        assert_eq!(said.contains("the file system is proc"), !is_taken, "{local:?}: {said}");
        assert_eq!(said.trim() == "None", is_taken, "{local:?}: {said}");
    }
}
