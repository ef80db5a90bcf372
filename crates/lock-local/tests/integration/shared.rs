//! Shared locks, one poll at a time.

use lock_local::{LockGuard, OptionalExt, Result, inspect::LockHolder};
use tokio_test::{
    assert_pending, assert_ready_ok,
    task::{self, Spawn},
};

use super::*;

/// Returns a reader or writer that has joined the queue.
fn waiter(locks: &LocalLocker, is_shared: bool) -> Spawn<impl Future<Output = Result<LockGuard>> + use<>> {
    let locks = locks.clone();
    let mut waiter =
        task::spawn(
            async move { if is_shared { locks.lock_shared(KEY).await } else { locks.lock(KEY).await } },
        );
    assert_pending!(waiter.poll());
    waiter
}

fn holder(locks: &LocalLocker) -> LockHolder {
    tokio_test::block_on(locks.holder(KEY)).unwrap().expect("the key is held")
}

#[test]
fn readers_and_writers_are_served_in_order() {
    let locks = LocalLocker::new();
    let first = locks.blocking_lock(KEY).unwrap();
    let [mut reader_a, mut reader_b, mut writer, mut last] =
        [true, true, false, true].map(|mode| waiter(&locks, mode));
    let before = first.fencing_token();
    drop(first);
    assert!(reader_a.is_woken() && reader_b.is_woken() && !writer.is_woken() && !last.is_woken());
    let reader_a = assert_ready_ok!(reader_a.poll());
    let reader_b = assert_ready_ok!(reader_b.poll());
    let info: LockHolder = holder(&locks);
    assert_eq!((info.readers, info.waiting), (Some(2), Some(2)));
    assert_eq!([reader_a.fencing_token(), reader_b.fencing_token()], [info.fencing_token; 2]);
    assert!(locks.blocking_lock_shared_timeout(KEY, Duration::ZERO).optional().unwrap().is_none());

    drop(reader_a);
    assert_pending!(writer.poll());
    drop(reader_b);
    let writer: LockGuard = assert_ready_ok!(writer.poll());
    assert_eq!(holder(&locks).readers, None);
    let writer_token = writer.fencing_token();
    drop(writer);
    let last: LockGuard = assert_ready_ok!(last.poll());
    assert!(
        before < info.fencing_token
            && info.fencing_token < writer_token
            && writer_token < last.fencing_token()
    );
    drop(last);
    assert_eq!(locks.keys_in_use(), 0);
}

#[test]
fn a_cancelled_writer_admits_the_readers_behind_it() {
    let locks = LocalLocker::new();
    let first = locks.blocking_lock_shared(KEY).unwrap();
    let [cancelled, unpolled, mut writer] = [false, true, false].map(|mode| waiter(&locks, mode));
    drop(cancelled);
    assert!(unpolled.is_woken());
    assert_eq!(holder(&locks).readers, Some(2));
    assert!(
        locks.try_lock_shared_now(KEY).optional().unwrap().is_none(),
        "the second writer is still waiting"
    );
    drop(first);
    assert_pending!(writer.poll());
    drop(unpolled);
    assert!(!assert_ready_ok!(writer.poll()).is_shared());
}

#[cfg(feature = "testing")]
#[tokio::test]
async fn the_test_locker_simulates_failures_of_readers() {
    let locks = lock_local::testing::TestLocker::new();
    let readers: [LockGuard; 2] =
        [locks.lock_shared(KEY).await.unwrap(), locks.try_lock_shared(KEY).await.unwrap()];
    assert!(locks.lose(KEY));
    assert!(readers.iter().all(|reader| reader.is_shared() && !reader.is_held()));
    drop(locks.try_lock(KEY).await.unwrap());
    assert!(!locks.lose(KEY));
    locks.fail_with(Some(ErrorKind::Unavailable));
    assert_rejected(locks.lock_shared(KEY).await, ErrorKind::Unavailable, "simulated");
    assert_rejected(locks.try_lock_shared(KEY).await, ErrorKind::Unavailable, "simulated");
    let mut timed = task::spawn(locks.lock_shared_timeout(KEY, std::time::Duration::MAX));
    assert_rejected(tokio_test::assert_ready!(timed.poll()), ErrorKind::Unavailable, "simulated");
}
