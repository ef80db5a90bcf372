//! The files in the lock directory, and what happens when another program changes them.

use std::{
    fs::Permissions,
    future,
    os::unix::{
        fs::{PermissionsExt, symlink},
        net::UnixStream,
    },
};

use lock_file::{Handle, OptionalExt, Principal};
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

use super::*;

/// Starts a run that is still pending.
async fn start_run(locks: &FileLocker, run: &Run) -> RunGuard {
    match locks.once(KEY, run).await.unwrap() {
        Once::Mine(run) => run,
        Once::Done(record) => panic!("the run should be pending: {record}"),
    }
}

#[tokio::test]
async fn a_deleted_file_is_recreated() {
    let directory = tempdir().unwrap();
    let locks = FileLocker::open(directory.path().join("made/when/needed")).unwrap();
    let old = locks.lock(KEY).await.unwrap();
    let verified = locks.lock("other").await.unwrap();
    verified.verify().await.unwrap();
    let waiter = wait(&locks, KEY);
    // why: lets the waiter start waiting; if it is late, it finds the new file immediately, which is also correct
    tokio::time::sleep(Duration::from_millis(50)).await;
    // Remove the directory atomically, because the waiter recreates it as soon as its file is gone.
    let gone = directory.path().join("gone");
    fs::rename(directory.path().join("made"), &gone).unwrap();
    fs::remove_dir_all(gone).unwrap();

    let new = served(waiter).await;
    assert!(new.fencing_token() > old.fencing_token());
    assert_rejected(old.release().await, ErrorKind::Lost, "deleted");
    new.verify().await.expect("releasing the old file does not affect the new one");
    assert!(locks.try_lock(KEY).await.optional().unwrap().is_none());

    assert_rejected(verified.verify().await, ErrorKind::Lost, "");
    assert!(!verified.is_held());
    assert_rejected(verified.run(async {}).await, ErrorKind::Lost, "its lock file was deleted");
    soon("the loss to be reported", verified.lost()).await;
}

#[tokio::test]
async fn work_is_cancelled_before_a_waiter_gets_a_deleted_file() {
    let (directory, locks) = locks();
    let rival = FileLocker::open(directory.path()).unwrap();
    for guard in [locks.lock("writer").await.unwrap(), locks.lock_shared("reader").await.unwrap()] {
        let key = guard.key().as_str();
        // Nothing else queries the guard, so the work only ends if it checks the file by itself.
        let first = async {
            tokio::select! {
                biased;
                result = guard.run(future::pending::<()>()) => result,
                next = rival.lock(key) => panic!("the work is still running, but a wait returned {next:?}"),
                // By its first poll, the waiter has found the file locked.
                () = async {
                    fs::remove_file(locks.path(key).unwrap()).unwrap();
                    future::pending().await
                } => unreachable!(),
            }
        };
        assert_rejected(soon("the loss", first).await, ErrorKind::Lost, "its lock file was deleted");
    }
}

#[tokio::test]
async fn other_files_are_not_modified() {
    let (directory, locks) = locks();
    let path = locks.path(KEY).unwrap();
    let unrelated = directory.path().join("precious");
    fs::write(&unrelated, "all we have").unwrap();
    fs::copy(&unrelated, &path).unwrap();
    let expected = "orders%2F42.lock: this is not a lock file";
    assert_rejected(locks.lock(KEY).await, ErrorKind::UnsafeConfig, expected);
    assert_eq!(fs::read_to_string(&path).unwrap(), "all we have");
    fs::remove_file(&path).unwrap();
    symlink(&unrelated, &path).unwrap();
    assert_rejected(locks.lock(KEY).await, ErrorKind::UnsafeConfig, "symbolic link");
    assert_eq!(fs::read_to_string(&unrelated).unwrap(), "all we have");
    assert_rejected(FileLocker::open(&unrelated), ErrorKind::InvalidInput, "not a directory");
    assert_rejected(FileLocker::open(""), ErrorKind::InvalidInput, "invalid lock directory");
}

/// Read-only access is removed, because any user who can open a file can lock it.
#[test]
fn lock_files_inherit_directory_permissions() {
    for (directory_mode, file_mode) in [(0o1777, 0o666), (0o2770, 0o660), (0o755, 0o600), (0o700, 0o600)] {
        let directory = tempdir().unwrap();
        fs::set_permissions(directory.path(), Permissions::from_mode(directory_mode)).unwrap();
        let locks = FileLocker::open(directory.path()).unwrap();
        let path = locks.path(KEY).unwrap();
        for previous_mode in [None, Some(directory_mode & 0o666)] {
            if let Some(file_mode) = previous_mode {
                fs::set_permissions(&path, Permissions::from_mode(file_mode)).unwrap();
            }
            drop(locks.try_lock_now(KEY).expect("the key is free"));
            let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
            assert_eq!(mode, file_mode, "in a directory with {directory_mode:o}, before {previous_mode:?}");
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "nothing else is left there");
    }
}

/// `lslocks` and `lsof` show the name under which a file was opened.
#[cfg(target_os = "linux")]
#[test]
fn a_held_file_is_open_by_name() {
    let (directory, locks) = locks();
    let _guard = locks.try_lock_now(KEY).expect("the key is free");
    let open = fs::read_dir("/proc/self/fd").unwrap().flatten().flat_map(|file| fs::read_link(file.path()));
    let open: Vec<_> = open.filter(|path| path.parent() == Some(directory.path())).collect();
    assert_eq!(open, [locks.path(KEY).unwrap()]);
}

/// This is how `systemd-tmpfiles` decides whether to clean a directory.
#[test]
fn the_directory_is_locked_while_a_guard_exists() {
    let (directory, locks) = locks();
    let _guard = locks.try_lock_now(KEY).expect("the key is free");
    drop(locks);
    let cleaner = fs::File::open(directory.path()).unwrap();
    assert_eq!(flock(&cleaner, FlockOperation::NonBlockingLockExclusive), Err(Errno::WOULDBLOCK));
}

/// Waiters are queued in the order in which they are first polled.
#[tokio::test]
async fn waiters_are_served_in_order_until_the_locker_is_closed() {
    let (directory, holder) = locks();
    let locks = FileLocker::open(directory.path()).unwrap();
    let guard = holder.lock(KEY).await.unwrap();
    let served = std::sync::Mutex::new(Vec::new());
    let wait = async |position: usize| {
        let guard = locks.lock(KEY).await.unwrap();
        served.lock().unwrap().push(position);
        guard.release().await.unwrap();
    };
    let all = async { tokio::join!(biased; wait(0), wait(1), wait(2), wait(3), async { drop(guard) }) };
    soon("all waiters", all).await;
    assert_eq!(served.into_inner().unwrap(), [0, 1, 2, 3]);
    let _guard = holder.lock(KEY).await.unwrap();
    let close = async {
        tokio::task::yield_now().await;
        locks.close().await;
    };
    let (result, ()) =
        soon("the waiter to fail after close", async { tokio::join!(locks.lock(KEY), close) }).await;
    assert_rejected(result, ErrorKind::Closed, "");
}

/// Trying a lock needs no runtime, and waiting works in a runtime that was created after the locker.
#[test]
fn a_locker_needs_no_runtime() {
    let (_directory, locks) = locks();
    let guard = locks.try_lock_now(KEY).expect("the key is free");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let guard = runtime.block_on(async {
        let waiter = wait(&locks, KEY);
        drop(guard);
        served(waiter).await
    });
    drop(runtime);
    drop(guard);
    drop(locks.try_lock_now(KEY).unwrap());
}

#[tokio::test]
async fn run_history_inherits_directory_permissions() {
    let (directory, locks) = locks();
    fs::set_permissions(directory.path(), Permissions::from_mode(0o2770)).unwrap();
    do_run(&locks, KEY, "1").await;
    // Simulate temporary files left by crashes of a process with this ID, possibly in another container.
    for number in 0..100 {
        fs::write(directory.path().join(format!("~{}.{number}", std::process::id())), "run 7").unwrap();
    }
    do_run(&locks, KEY, "2").await;
    let record = locks.path(KEY).unwrap().with_extension("run");
    assert_eq!(fs::metadata(&record).unwrap().permissions().mode() & 0o777, 0o660);
    assert!(fs::read_to_string(&record).unwrap().starts_with("run 2\n"));
    let files = fs::read_dir(directory.path()).unwrap().count();
    assert_eq!(files, 102, "the lock file, the run history and the leftover files");
}

#[tokio::test]
async fn a_run_is_only_recorded_while_its_lock_file_exists() {
    let (directory, locks) = locks();
    let run = Run::named("1");
    let late = start_run(&locks, &run).await;
    fs::remove_dir_all(directory.path()).unwrap();
    assert_rejected(late.done().await, ErrorKind::Lost, "");
    let done = start_run(&locks, &run).await;
    done.mark_done("begun").await.unwrap();
    // A run that fails after it was marked as done is not retried.
    done.mark_failed("the card was declined").await.unwrap();
    drop(done);
    assert_rejected(locks.once(KEY, &run).await, ErrorKind::RunFailed, "is not retried");
    assert!(locks.run_history(KEY).await.unwrap().failed(None).is_some());
}

#[tokio::test]
async fn files_match_the_documented_format() {
    let page = include_str!("../../../../docs/internals/formats.md");
    let field_names = |text: &str| -> Vec<_> {
        text.lines()
            .filter_map(|line| line.split(' ').next())
            .filter(|word| !word.is_empty())
            .map(str::to_owned)
            .collect()
    };
    let examples: Vec<_> = page
        .split("```text\n")
        .skip(1)
        .map(|block| field_names(block.split("```").next().unwrap()))
        .collect();
    let (directory, locks) = locks();
    let run = start_run(&locks, &Run::every(Duration::from_secs(86_400))).await;
    run.mark_done("exit code 0").await.unwrap();
    for file in fs::read_dir(directory.path()).unwrap() {
        let file = file.unwrap();
        let row = format!("| `{}` |", file.file_name().display());
        assert!(page.contains(&row), "{row} is in no table");
        let text = fs::read_to_string(file.path()).unwrap();
        assert!(examples.contains(&field_names(&text)), "the page has no example of {text}");
    }
}

/// The tests of `lockctl` use real processes to check that the lock outlives the process that acquired it.
#[test]
fn a_lock_can_be_acquired_for_another_process() {
    let directory = tempdir().unwrap();
    let (ours, theirs) = UnixStream::pair().unwrap();
    let mut other = std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
    let locks =
        FileLocker::open_for(Principal::new(other.id(), "backup", ours.into()), directory.path()).unwrap();
    assert!(Handle::receive(&theirs).is_err(), "there is no lock yet");
    let guard = locks.try_lock_now(KEY).expect("the key is free");
    let holder =
        || locks.blocking().holder(KEY).unwrap().and_then(|holder| holder.identity).expect("it is held");
    assert_eq!((holder().pid, &*holder().name), (other.id(), "backup"));
    other.wait().unwrap();
    #[cfg(target_os = "linux")]
    assert_eq!(holder().pid, 0, "the process has exited");
    let handle = Handle::receive(&theirs).expect("the handle is sent before the guard is returned");

    let others = FileLocker::open(directory.path()).unwrap();
    assert!(others.try_lock_now(KEY).optional().unwrap().is_none());
    drop(guard);
    drop(others.try_lock_now(KEY).expect("a release frees the key even if a handle exists"));
    drop(handle);

    drop(theirs);
    assert_eq!(
        locks.try_lock_now(KEY).optional().unwrap_err().kind(),
        ErrorKind::Closed,
        "the receiver is gone"
    );
    drop(others.try_lock_now(KEY).unwrap());
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn an_at_most_once_run_is_rejected_on_a_tmpfs_and_stays_pending() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let locks = FileLocker::open(directory.path()).unwrap();
    let run = Run::named("1");
    let rejected = locks.once(KEY, &run.clone().start_at_most_once()).await;
    let error = assert_rejected(rejected, ErrorKind::UnsafeConfig, "still pending");
    assert!(format!("{error:?}").contains("use a directory on a disk"), "{error:?}");
    start_run(&locks, &run).await.done().await.unwrap();
}
