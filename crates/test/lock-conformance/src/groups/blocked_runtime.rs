//! Blocked runtimes: a held lock doesn't depend on the application's threads, which may be busy for any length of time.

use std::{pin::pin, thread, time::Duration};

use futures_util::FutureExt;
use lock_core::{ErrorKind, Key, LockGuard, Options};
use test_cluster::scaled;
use tokio::{
    runtime::{Builder, Runtime},
    task, time,
};

use crate::{AnyFixture, steps::*};

properties! {
    a_lock_is_renewed_while_its_runtime_is_blocked [Servers],
    a_dropped_guard_is_released_while_its_runtime_is_blocked [Servers],
    a_dropped_try_lock_is_cleaned_up_while_its_runtime_is_blocked [Servers],
    an_unpolled_acquire_does_not_delay_other_waiters [Servers],
    a_locker_works_while_its_runtime_is_blocked [Servers],
    a_locker_closes_while_its_runtime_is_blocked [Servers],
    calls_outside_of_a_runtime_fail_and_do_not_panic [Servers],
    connecting_requires_a_runtime [Servers],
}

/// A lock outlives its TTL while its single-threaded runtime is blocked, and can be released afterwards.
async fn a_lock_is_renewed_while_its_runtime_is_blocked(fx: &AnyFixture) {
    let key = fresh_key();
    let contender = client(fx).await;
    let mut runtime = BlockedRuntime::new();
    let guard = runtime.take(fx, &short_ttl(), &key);
    // why: only waiting for longer than the TTL can show that the lock is renewed
    task::block_in_place(|| thread::sleep(2 * TTL.get()));
    assert!(
        guard.is_held(),
        "{key:?} must still be held after its runtime was blocked for two TTLs: {:?}",
        guard.loss_reason()
    );
    assert_held(&contender, &key).await;
    runtime.run(async { release(guard).await });
    release(take_within(GRACE.get(), &contender, &key).await).await;
}

/// Dropping a guard frees its key immediately, even if the runtime is blocked from then on.
async fn a_dropped_guard_is_released_while_its_runtime_is_blocked(fx: &AnyFixture) {
    let key = fresh_key();
    let contender = client(fx).await;
    let mut runtime = BlockedRuntime::new();
    let guard = runtime.take(fx, &long_ttl(), &key);
    runtime.run(async { drop(guard) });
    release(take_within(GRACE.get(), &contender, &key).await).await;
}

/// An attempt that is dropped while in flight is cleaned up, even if the runtime is blocked from then on.
async fn a_dropped_try_lock_is_cleaned_up_while_its_runtime_is_blocked(fx: &AnyFixture) {
    let contender = client(fx).await;
    let mut runtime = BlockedRuntime::new();
    let locker = runtime.run(client_with(fx, &short_request_timeout()));
    for polls in 1..4 {
        let key = fresh_key();
        drop(runtime.run(dropped_after(polls, locker.try_lock(key.as_str()))));
        assert_no_traces(fx, &key, 2 * GRACE.get()).await;
        release(take_within(GRACE.get(), &contender, &key).await).await;
    }
}

/// An acquire that is in flight but no longer polled doesn't delay the notifications for other waiters of its locker.
async fn an_unpolled_acquire_does_not_delay_other_waiters(fx: &AnyFixture) {
    let key = fresh_key();
    let other = fresh_key();
    let contender = client(fx).await;
    let locker = client(fx).await;
    let held = take(&contender, &key).await;
    release(take(&locker, &other).await).await;
    let mut unpolled = pin!(locker.try_lock(other.as_str()));
    let release_later = async {
        // why: a waiter that starts later finds the key free, which can't make the test fail
        time::sleep(scaled(Duration::from_millis(300))).await;
        // If this thread is preempted after it has sent the request, the first poll already finds the response.
        while let Some(result) = dropped_after(1, unpolled.as_mut()).await {
            release(result.expect("the key is free")).await;
            unpolled.set(locker.try_lock(other.as_str()));
        }
        release(held).await;
    };
    let (guard, ()) =
        within("lock", GRACE.get(), async { tokio::join!(acquire(&locker, &key), release_later) }).await;
    release(guard).await;
}

/// Tasks in another runtime can acquire and release a key while the runtime that created the locker is blocked.
async fn a_locker_works_while_its_runtime_is_blocked(fx: &AnyFixture) {
    let key = fresh_key();
    let contender = client(fx).await;
    let mut runtime = BlockedRuntime::new();
    let locker = runtime.run(client_with(fx, &short_request_timeout()));
    let guard = take_within(2 * GRACE.get(), &locker, &key).await;
    assert_held(&contender, &key).await;
    within("release", 2 * GRACE.get(), release(guard)).await;
    release(take(&contender, &key).await).await;
}

/// `close` completes in another runtime while the runtime that created the locker is blocked.
async fn a_locker_closes_while_its_runtime_is_blocked(fx: &AnyFixture) {
    let key = fresh_key();
    let contender = client(fx).await;
    let mut runtime = BlockedRuntime::new();
    let (locker, guard) = runtime.run(async {
        let locker = client_with(fx, &short_request_timeout()).await;
        let guard = take(&locker, &key).await;
        (locker, guard)
    });
    drop(guard);
    within("close", 2 * GRACE.get(), locker.close()).await;
    release(take(&contender, &key).await).await;
}

/// On a thread without a runtime, calls fail with the same error as `connect`. A release still frees the key.
async fn calls_outside_of_a_runtime_fail_and_do_not_panic(fx: &AnyFixture) {
    let key = fresh_key();
    let other = fresh_key();
    let locker = client(fx).await;
    let guard = take(&locker, &key).await;
    let calls = || {
        let resumed = locker.resume(&other, "ticket").now_or_never().expect("it does not wait");
        assert!(
            resumed.is_err_and(|error| matches!(error.kind(), ErrorKind::Closed | ErrorKind::Unsupported))
        );
        let errors = [
            locker.lock(other.as_str()).now_or_never().expect("it does not wait").err(),
            locker.try_lock(other.as_str()).now_or_never().expect("it does not wait").err(),
            guard.verify().now_or_never().expect("it does not wait").err(),
            guard.release().now_or_never().expect("it does not wait").err(),
        ];
        errors.map(|error| error.map(|error| error.kind()))
    };
    assert_eq!(on_own_thread(calls), [Some(ErrorKind::Closed); 4]);
    for key in [key, other] {
        release(take_within(GRACE.get(), &locker, &key).await).await;
    }
}

/// On a thread without a runtime, `connect` fails before it sends anything.
async fn connecting_requires_a_runtime(fx: &AnyFixture) {
    let options = long_ttl();
    let connect = || fx.locker(&options).now_or_never().expect("there is nothing to wait for");
    assert_fails("connect without a runtime", on_own_thread(connect), ErrorKind::Closed);
}

/// Options with which a request that stalls on the blocked runtime's connection is soon resent on another connection.
fn short_request_timeout() -> Options {
    long_ttl().with_request_timeout(scaled(Duration::from_secs(1)))
}

/// A single-threaded runtime that only makes progress during calls to `run`.
pub(super) struct BlockedRuntime(Option<Runtime>);

impl BlockedRuntime {
    pub(super) fn new() -> Self {
        Self(Some(Builder::new_current_thread().enable_all().build().expect("a runtime")))
    }

    pub(super) fn run<T: Send>(&mut self, work: impl Future<Output = T> + Send) -> T {
        let runtime = self.0.as_ref().expect("the runtime is only taken on drop");
        on_own_thread(|| runtime.block_on(work))
    }

    fn take(&mut self, fx: &AnyFixture, options: &Options, key: &Key) -> LockGuard {
        self.run(async { take(&client_with(fx, options).await, key).await })
    }
}

impl Drop for BlockedRuntime {
    fn drop(&mut self) {
        // A runtime can't be dropped normally within another runtime.
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}
