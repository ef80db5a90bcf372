//! Tests of the queue that poll futures by hand, so that they don't depend on a runtime or a clock.

use std::{
    pin::pin,
    sync::mpsc,
    task::{Context, Poll},
};

use cooked_waker::{IntoWaker, WakeRef};
use lock_local::{LockGuard, OptionalExt, Result};
use tokio_test::{
    assert_pending, assert_ready_ok,
    task::{self, Spawn},
};

use super::*;

/// Returns an acquire that has been polled once and has joined the queue.
fn waiter(locks: &LocalLocker) -> Spawn<impl Future<Output = Result<LockGuard>> + use<>> {
    let locks = locks.clone();
    let mut waiter = task::spawn(async move { locks.lock(KEY).await });
    assert_pending!(waiter.poll());
    waiter
}

fn holder(locks: &LocalLocker) -> LockGuard {
    locks.try_lock_now(KEY).expect("the key is free")
}

fn is_free(locks: &LocalLocker) -> bool {
    locks.try_lock_now(KEY).optional().unwrap().is_some()
}

#[test]
fn a_release_only_wakes_the_next_waiter() {
    let locks = LocalLocker::new();
    let mut guard = holder(&locks);
    let _never_polled = task::spawn(locks.lock(KEY));
    let mut waiters: Vec<_> = (0..10).map(|_| waiter(&locks)).collect();
    while !waiters.is_empty() {
        let before = guard.fencing_token();
        drop(guard);
        let woken: Vec<_> = waiters.iter().map(Spawn::is_woken).collect();
        assert!(woken[0] && !woken[1..].contains(&true), "only the first is woken: {woken:?}");
        assert!(!is_free(&locks), "a new acquire overtook the waiters");
        // A waiter that is dropped after it was granted the key passes it to the next waiter.
        let mut granted = waiters.remove(0);
        if waiters.len() == 5 {
            drop(granted);
            granted = waiters.remove(0);
            assert!(granted.is_woken());
        }
        guard = assert_ready_ok!(granted.poll());
        assert!(before < guard.fencing_token());
        waiters.iter_mut().for_each(|waiter| assert_pending!(waiter.poll()));
    }
    let granted = waiter(&locks);
    drop(guard);
    drop(granted);
    assert_eq!(locks.keys_in_use(), 0);
}

#[test]
fn a_waiter_may_move_to_another_task() {
    let locks = LocalLocker::new();
    let guard = holder(&locks);
    let mut waiter = Box::pin(async { locks.lock(KEY).await });
    let mut first_task = task::spawn(std::future::poll_fn(|context| waiter.as_mut().poll(context)));
    assert_pending!(first_task.poll());
    drop(first_task);
    let mut second_task = task::spawn(waiter);
    assert_pending!(second_task.poll());
    drop(guard);
    assert!(second_task.is_woken());
    drop(assert_ready_ok!(second_task.poll()));
}

#[test]
fn waiters_are_served_after_a_close() {
    let locks = LocalLocker::new();
    let guard = holder(&locks);
    let mut waiter = waiter(&locks);
    tokio_test::block_on(locks.close());
    assert_rejected(locks.blocking_lock(KEY), ErrorKind::Closed, "");
    drop(guard);
    tokio_test::block_on(assert_ready_ok!(waiter.poll()).release()).unwrap();
    assert_eq!(locks.keys_in_use(), 0);
}

/// Cloning a waker can run arbitrary code. This waker calls the locker.
struct UsesTheLocker(LocalLocker);

impl Clone for UsesTheLocker {
    fn clone(&self) -> Self {
        assert!(!is_free(&self.0));
        Self(self.0.clone())
    }
}

impl WakeRef for UsesTheLocker {
    fn wake_by_ref(&self) {}
}

impl cooked_waker::Wake for UsesTheLocker {}

#[test]
fn a_waker_may_use_the_locker() {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let locks = LocalLocker::new();
        let guard = holder(&locks);
        let waker = Box::new(UsesTheLocker(locks.clone())).into_waker();
        let mut waiter = pin!(locks.lock(KEY));
        assert!(waiter.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        drop(guard);
        let acquired = waiter.poll(&mut Context::from_waker(&waker));
        sender.send(matches!(acquired, Poll::Ready(Ok(_)))).unwrap();
    });
    assert!(receiver.recv_timeout(Duration::from_secs(30)).expect("no poll blocks its thread"));
}
