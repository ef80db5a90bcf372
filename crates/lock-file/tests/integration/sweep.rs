//! The removal of unused lock files.

use std::{
    ops::Range,
    os::unix::fs::MetadataExt,
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    thread,
};

use lock_core::OptionalExt;

use super::*;

fn lock_orders(locks: &FileLocker, orders: Range<usize>) {
    orders.for_each(|order| drop(locks.try_lock_now(&format!("orders/{order}")).unwrap()));
}

fn count_files(directory: &TempDir) -> usize {
    fs::read_dir(directory.path()).unwrap().count()
}

#[tokio::test]
async fn the_number_of_files_is_bounded() {
    let (directory, locks) = locks();
    for order in 0..2000 {
        drop(locks.lock_shared(format!("orders/{order}")).await.unwrap());
    }
    assert!(count_files(&directory) < 1000, "{} files, three for each key", count_files(&directory));
}

#[test]
fn lockers_that_only_lock_one_key_remove_files_too() {
    let directory = tempdir().unwrap();
    (0..2000).for_each(|order| lock_orders(&FileLocker::open(directory.path()).unwrap(), order..order + 1));
    assert!(count_files(&directory) < 1000, "{} files", count_files(&directory));
}

#[tokio::test]
async fn a_removal_loses_no_token_history_or_lock() {
    let (directory, locks) = locks();
    // This token is ahead of the clock, as after the clock has moved backward.
    let future_token: u64 = 1 << 61;
    fs::write(locks.path(KEY).unwrap(), format!("lock-file 1\ntoken {future_token:019}\nfree\n")).unwrap();
    do_run(&locks, "job/100", "1").await;
    let held = [locks.lock("held/100").await.unwrap(), locks.lock_shared("read/100").await.unwrap()];
    drop(locks.lock("db1-backup").await.unwrap());
    let foreign = [("empty-100.lock", ""), ("pid-100.lock", "812\n")];
    foreign.iter().for_each(|(name, text)| fs::write(directory.path().join(name), text).unwrap());

    lock_orders(&locks, 1000..3000);
    let exists = |key: &str| locks.path(key).unwrap().exists();
    assert_eq!([KEY, "job/100", "db1-backup"].map(exists), [false, false, true]);
    assert!(locks.lock(KEY).await.unwrap().fencing_token().get() > future_token);
    let floor = fs::metadata(directory.path().join("~floor")).unwrap();
    assert_eq!(floor.mode() & 0o444, 0o444, "a user who can't read the floor can't lock a new key");
    assert!(locks.last_run("job/100").await.unwrap().is_some());
    assert!(held.iter().all(|guard| guard.is_held()));
    for (name, text) in foreign {
        assert_eq!(fs::read_to_string(directory.path().join(name)).unwrap(), text);
    }
}

/// Each thread has keys of its own, whose files the other threads keep removing.
#[test]
fn a_free_key_never_looks_held() {
    let directory = tempdir().unwrap();
    thread::scope(|scope| {
        for first in [1000, 2000, 3000] {
            let locks = FileLocker::open(directory.path()).unwrap();
            scope.spawn(move || (0..50).for_each(|_| lock_orders(&locks, first..first + 100)));
        }
    });
}

#[test]
fn tokens_increase_while_files_are_removed() {
    let directory = tempdir().unwrap();
    let tokens: Vec<AtomicU64> = (0..400).map(|_| AtomicU64::new(0)).collect();
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let locks = FileLocker::open(directory.path()).unwrap();
                for (order, last) in tokens.iter().enumerate().cycle().take(4000) {
                    let Some(guard) = locks.try_lock_now(&format!("orders/{order:03}")).optional().unwrap()
                    else {
                        continue;
                    };
                    assert!(last.swap(guard.fencing_token().get(), SeqCst) < guard.fencing_token().get());
                    assert!(guard.is_held(), "the file of order {order} was removed while it was locked");
                }
            });
        }
    });
}
