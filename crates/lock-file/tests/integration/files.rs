//! What happens to a lock if somebody else touches its directory.

use std::{
    fs::Permissions,
    os::unix::{
        fs::{PermissionsExt, symlink},
        net::UnixStream,
    },
};

use lock_file::{Handle, Principal};

use super::*;

/// Begins a run that nobody has done.
async fn begin(locks: &FileLocker, run: &Run) -> RunGuard {
    match locks.once(KEY, run).await.unwrap() {
        Once::Mine(run) => run,
        Once::Done(record) => panic!("nobody has done it: {record}"),
    }
}

#[tokio::test]
async fn a_deleted_file_is_made_again() {
    let directory = tempdir().unwrap();
    let locks = FileLocker::open(directory.path().join("made/when/needed")).unwrap();
    let (old, verified) = (locks.lock(KEY).await.unwrap(), locks.lock("other").await.unwrap());
    verified.verify().await.unwrap();
    let waiter = wait(&locks, KEY);
    // why: if it does not wait by then, it finds the new file at once, as it may
    tokio::time::sleep(Duration::from_millis(50)).await;
    // Away in one step, since the waiter makes the directory anew as soon as a file is gone.
    let gone = directory.path().join("gone");
    fs::rename(directory.path().join("made"), &gone).unwrap();
    fs::remove_dir_all(gone).unwrap();

    let new = served(waiter).await;
    assert!(new.fencing_token() > old.fencing_token());
    assert!(old.is_held(), "no question to the file was asked yet");
    assert_rejected(old.release().await, ErrorKind::Lost, "deleted");
    new.verify().await.expect("the release of the old file leaves the new one");
    assert!(locks.try_lock(KEY).await.unwrap().is_none());

    assert_rejected(verified.verify().await, ErrorKind::Lost, "");
    assert!(!verified.is_held());
    assert_rejected(verified.run(async {}).await, ErrorKind::Lost, "its lock file was deleted");
    soon("a loss that was seen", verified.lost()).await;
}

#[tokio::test]
async fn what_is_no_lock_file_is_left_alone() {
    let (directory, locks) = locks();
    let (path, precious) = (locks.path(KEY).unwrap(), directory.path().join("precious"));
    fs::write(&precious, "all we have").unwrap();
    fs::copy(&precious, &path).unwrap();
    let words = "orders%2F42.lock: this is not a lock file";
    assert_rejected(locks.lock(KEY).await, ErrorKind::UnsafeConfig, words);
    assert_eq!(fs::read_to_string(&path).unwrap(), "all we have");
    fs::remove_file(&path).unwrap();
    symlink(&precious, &path).unwrap();
    assert_rejected(locks.lock(KEY).await, ErrorKind::UnsafeConfig, "symbolic link");
    assert_eq!(fs::read_to_string(&precious).unwrap(), "all we have");
    assert_rejected(FileLocker::open(&precious), ErrorKind::InvalidInput, "not a directory");
    assert_rejected(FileLocker::open(""), ErrorKind::InvalidInput, "invalid lock directory");
}

/// Whoever may open a file for reading may lock it.
#[test]
fn files_have_the_rights_of_their_directory() {
    for (directory_rights, rights) in [(0o1777, 0o666), (0o2770, 0o660), (0o755, 0o600), (0o700, 0o600)] {
        let directory = tempdir().unwrap();
        fs::set_permissions(directory.path(), Permissions::from_mode(directory_rights)).unwrap();
        let locks = FileLocker::open(directory.path()).unwrap();
        let path = locks.path(KEY).unwrap();
        for earlier_rights in [None, Some(directory_rights & 0o666)] {
            if let Some(rights) = earlier_rights {
                fs::set_permissions(&path, Permissions::from_mode(rights)).unwrap();
            }
            drop(locks.try_lock_now(KEY).unwrap().expect("nobody holds it"));
            let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
            assert_eq!(mode, rights, "in a directory with {directory_rights:o}, before {earlier_rights:?}");
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "nothing else is left there");
    }
}

/// As `lslocks` and `lsof` show it.
#[cfg(target_os = "linux")]
#[test]
fn a_held_file_is_open_by_name() {
    let (directory, locks) = locks();
    let _guard = locks.try_lock_now(KEY).unwrap().expect("nobody holds it");
    let open = fs::read_dir("/proc/self/fd").unwrap().flatten().flat_map(|file| fs::read_link(file.path()));
    let open: Vec<_> = open.filter(|path| path.starts_with(directory.path())).collect();
    assert_eq!(open, [locks.path(KEY).unwrap()]);
}

/// Polled in this order at first, each stands behind the one before.
#[tokio::test]
async fn waiters_keep_their_order_until_the_close() {
    let (directory, holder) = locks();
    let locks = FileLocker::open(directory.path()).unwrap();
    let (guard, served) = (holder.lock(KEY).await.unwrap(), std::sync::Mutex::new(Vec::new()));
    let wait = async |place: usize| {
        let guard = locks.lock(KEY).await.unwrap();
        served.lock().unwrap().push(place);
        guard.release().await.unwrap();
    };
    let all = async { tokio::join!(biased; wait(0), wait(1), wait(2), wait(3), async { drop(guard) }) };
    soon("all turns", all).await;
    assert_eq!(served.into_inner().unwrap(), [0, 1, 2, 3]);
    let _guard = holder.lock(KEY).await.unwrap();
    let closing = async {
        tokio::task::yield_now().await;
        locks.close().await;
    };
    let (waited, ()) =
        soon("a wait that ends with its locker", async { tokio::join!(locks.lock(KEY), closing) }).await;
    assert_rejected(waited, ErrorKind::Closed, "");
}

/// A command without a runtime may try, and wait later in one that did not exist when the locker was made.
#[test]
fn a_locker_needs_no_runtime() {
    let (_directory, locks) = locks();
    let guard = locks.try_lock_now(KEY).unwrap().expect("nobody holds it");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let guard = runtime.block_on(async {
        let waiter = wait(&locks, KEY);
        drop(guard);
        served(waiter).await
    });
    drop(runtime);
    drop(guard);
    assert!(locks.try_lock_now(KEY).unwrap().is_some());
}

#[tokio::test]
async fn a_record_has_the_rights_of_its_directory() {
    let (directory, locks) = locks();
    fs::set_permissions(directory.path(), Permissions::from_mode(0o2770)).unwrap();
    do_run(&locks, KEY, "1").await;
    // As after crashes in the middle of a write, in this process or in one of another container.
    for number in 0..100 {
        fs::write(directory.path().join(format!("~{}.{number}", std::process::id())), "run 7").unwrap();
    }
    do_run(&locks, KEY, "2").await;
    let record = locks.path(KEY).unwrap().with_extension("run");
    assert_eq!(fs::metadata(&record).unwrap().permissions().mode() & 0o777, 0o660);
    assert!(fs::read_to_string(&record).unwrap().starts_with("run 2\n"));
    let files = fs::read_dir(directory.path()).unwrap().count();
    assert_eq!(files, 102, "the lock, the record, and what was left there");
}

#[tokio::test]
async fn a_run_counts_if_its_file_is_there() {
    let (directory, locks) = locks();
    let run = Run::named("1");
    let late = begin(&locks, &run).await;
    fs::remove_dir_all(directory.path()).unwrap();
    assert_rejected(late.done().await, ErrorKind::Lost, "");
    let done = begin(&locks, &run).await;
    done.mark_done("begun").await.unwrap();
    // One that fails after it was recorded is given to nobody again.
    done.mark_failed("the card was declined").await.unwrap();
    drop(done);
    let again = locks.once(KEY, &run).await.unwrap();
    assert!(matches!(again, Once::Done(record) if record.outcome == "begun"));
    assert!(locks.run_history(KEY).await.unwrap().failed(None).is_some());
}

#[tokio::test]
async fn the_page_on_formats_is_right() {
    let page = include_str!("../../../../docs/formats.md");
    let words = |text: &str| -> Vec<_> {
        text.lines()
            .filter_map(|line| line.split(' ').next())
            .filter(|word| !word.is_empty())
            .map(str::to_owned)
            .collect()
    };
    let examples: Vec<_> =
        page.split("```text\n").skip(1).map(|block| words(block.split("```").next().unwrap())).collect();
    let (directory, locks) = locks();
    let run = begin(&locks, &Run::every(Duration::from_secs(86_400))).await;
    run.mark_done("exit code 0").await.unwrap();
    for file in fs::read_dir(directory.path()).unwrap() {
        let file = file.unwrap();
        let row = format!("| `{}` |", file.file_name().display());
        assert!(page.contains(&row), "{row} is in no table");
        let text = fs::read_to_string(file.path()).unwrap();
        assert!(examples.contains(&words(&text)), "the page has no example of {text}");
    }
}

/// That the lock outlives the process which took it, `lockctl` tests with real ones.
#[test]
fn a_lock_may_be_for_another_process() {
    let directory = tempdir().unwrap();
    let (ours, theirs) = UnixStream::pair().unwrap();
    let mut other = std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
    let locks =
        FileLocker::open_for(Principal::new(other.id(), "backup", ours.into()), directory.path()).unwrap();
    assert!(Handle::receive(&theirs).is_err(), "there is no lock yet");
    let guard = locks.try_lock_now(KEY).unwrap().expect("nobody holds it");
    let holder = locks.holder(KEY).unwrap().expect("it is held");
    assert_eq!((holder.pid, &*holder.program), (other.id(), "backup"));
    other.wait().unwrap();
    #[cfg(target_os = "linux")]
    assert_eq!(locks.holder(KEY).unwrap().expect("it is still held").pid, 0, "the process has exited");
    let handle = Handle::receive(&theirs).expect("it comes before the guard");

    let others = FileLocker::open(directory.path()).unwrap();
    assert!(others.try_lock_now(KEY).unwrap().is_none());
    drop(guard);
    drop(others.try_lock_now(KEY).unwrap().expect("a release frees the key, whoever has a handle"));
    drop(handle);

    drop(theirs);
    assert_eq!(locks.try_lock_now(KEY).unwrap_err().kind(), ErrorKind::Closed, "nobody takes the handle");
    assert!(others.try_lock_now(KEY).unwrap().is_some());
}
