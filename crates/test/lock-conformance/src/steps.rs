//! The helpers that properties are built from. A helper that fails reports what it expected and what it observed.

use std::{
    future::{Future, poll_fn},
    panic,
    pin::pin,
    task::Poll,
    thread,
    time::{Duration, Instant},
};

pub(crate) use lock_core::OptionalExt;
use lock_core::{AnyLocker, Key, LockGuard, Options, Result, backend::with_background, inspect::Waiting};
use rand::RngExt;
use test_cluster::{Scaled, scaled};
use tokio::{runtime, task, time};

use crate::AnyFixture;
pub(crate) use crate::common::*;

/// How long after its lease has expired the key of a dead holder may take to become available.
pub(crate) const GRACE: Scaled = Scaled::from_secs(2);

/// The TTL of [`short_ttl`] options.
pub(crate) const TTL: Scaled = Scaled::from_secs(2);

/// Options for properties that don't wait for a lease to expire.
pub(crate) fn long_ttl() -> Options {
    Options::default().with_ttl(scaled(Duration::from_secs(30)))
}

/// Options for properties that wait for a lease to expire.
pub(crate) fn short_ttl() -> Options {
    options_with_ttl(TTL.get())
}

/// Options with which a client neither renews nor polls for a long time, so a waiter depends on being notified.
pub(crate) fn very_long_ttl() -> Options {
    long_ttl().with_ttl(30 * SOON.get())
}

/// Returns a key that nothing else uses.
pub(crate) fn fresh_key() -> Key {
    let number: u64 = rand::rng().random();
    Key::new(&format!("conformance-{number:016x}")).expect("a short key")
}

/// Connects a new client with [`long_ttl`] options.
pub(crate) async fn client(fx: &AnyFixture) -> AnyLocker {
    client_with(fx, &long_ttl()).await
}

/// Connects a new client with `options`.
pub(crate) async fn client_with(fx: &AnyFixture, options: &Options) -> AnyLocker {
    let connected = with_retries(|| fx.locker(options)).await;
    connected.unwrap_or_else(|error| panic!("a fresh client with {options:?}: {error:?}"))
}

/// Retries `call` after transient errors, as users are advised to. On a busy machine, the servers may not respond
/// within a short request timeout.
pub(crate) async fn with_retries<T, F: Future<Output = Result<T>>>(call: impl Fn() -> F) -> Result<T> {
    let start = Instant::now();
    loop {
        match call().await {
            Err(error) if error.is_transient() && start.elapsed() < 4 * SOON.get() => {}
            outcome => return outcome,
        }
    }
}

/// Acquires a key that must be free. If the attempt fails because the machine is busy, it is retried, as users are
/// advised to do. The failed attempt may keep the key locked until it is cleaned up.
pub(crate) async fn take(locker: &AnyLocker, key: &Key) -> LockGuard {
    match locker.try_lock(key.as_str()).await.optional() {
        Ok(Some(guard)) => guard,
        Ok(None) => panic!("{key:?} must be free, but is held"),
        Err(error) if error.is_transient() => take_within(SOON.get(), locker, key).await,
        Err(error) => panic!("{key:?} must be free, but an attempt failed: {error:?}"),
    }
}

/// Asserts that `try_lock` finds `key` held.
pub(crate) async fn assert_held(locker: &AnyLocker, key: &Key) {
    let attempt = locker.try_lock(key.as_str()).await.optional();
    assert!(
        matches!(attempt, Ok(None)),
        "{key:?} must be held, so an attempt must be rejected; it returned {attempt:?}"
    );
}

/// Acquires a key, by waiting if the backend supports that, and otherwise by polling.
pub(crate) async fn acquire(locker: &AnyLocker, key: &Key) -> LockGuard {
    if locker.capabilities().waiting != Waiting::Never {
        let acquired = locker.lock(key.as_str()).await;
        return acquired.unwrap_or_else(|error| panic!("a wait for {key:?} must succeed: {error:?}"));
    }
    loop {
        let attempt = locker.try_lock(key.as_str()).await.optional();
        match attempt.unwrap_or_else(|error| panic!("an attempt on {key:?}: {error:?}")) {
            Some(guard) => return guard,
            None => time::sleep(Duration::from_millis(1)).await,
        }
    }
}

/// Acquires a key that must become free within `timeout`.
pub(crate) async fn take_within(timeout: Duration, locker: &AnyLocker, key: &Key) -> LockGuard {
    eventually(&format!("{key:?} to be free"), timeout, || async {
        let attempt = locker.try_lock(key.as_str()).await.optional();
        attempt
            .map_err(|error| format!("an attempt failed: {error:?}"))?
            .ok_or_else(|| "it is held".to_owned())
    })
    .await
}

/// Releases a lock that must still be held.
pub(crate) async fn release(guard: LockGuard) {
    let key = guard.key().clone();
    guard.release().await.unwrap_or_else(|error| panic!("the lock on {key:?} must still be held: {error:?}"));
}

/// Returns the number of records, queue entries and subscriptions that the servers have for `key`.
pub(crate) async fn traces(fx: &AnyFixture, key: &Key) -> usize {
    fx.traces(key)
        .await
        .unwrap_or_else(|error| panic!("the fixture must count the traces of {key:?}: {error:#}"))
}

/// Waits until the servers have no records, queue entries or subscriptions for `key`.
pub(crate) async fn assert_no_traces(fx: &AnyFixture, key: &Key, timeout: Duration) {
    eventually(&format!("no trace of {key:?}"), timeout, || async {
        match traces(fx, key).await {
            0 => Ok(()),
            left => Err(format!("{left} left")),
        }
    })
    .await;
}

/// Polls `future` at most `polls` times, and then drops it. Returns `None` if it hasn't completed by then.
pub(crate) async fn dropped_after<T>(polls: usize, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    let mut polled = 0;
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => {
            polled += 1;
            if polled < polls { Poll::Pending } else { Poll::Ready(None) }
        }
    })
    .await
}

/// Runs `future` in a new single-threaded runtime, and then drops the runtime. Lockers that the future creates also run
/// their background tasks there, as if they were in a separate process.
///
/// Blocking that thread stalls everything in that runtime, and nothing else.
pub(crate) fn in_own_runtime<T: Send>(future: impl Future<Output = T> + Send) -> T {
    let run = || {
        let runtime = runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(with_background(runtime.handle().clone(), future))
    };
    on_own_thread(run)
}

/// Runs `work` on a thread that has no runtime. A panic is passed on with its message, which shows whether the failure
/// is a timeout.
pub(crate) fn on_own_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let joined: thread::Result<T> = task::block_in_place(|| thread::scope(|scope| scope.spawn(work).join()));
    joined.unwrap_or_else(|failure| panic::resume_unwind(failure))
}

/// Polls `wait` once and then spawns it. In an in-process backend, the first poll already joins the queue.
pub(crate) async fn start_waiting<T: Send + 'static>(
    wait: impl Future<Output = T> + Send + 'static,
) -> task::JoinHandle<T> {
    let mut wait = Box::pin(wait);
    let is_pending = poll_fn(|context| Poll::Ready(wait.as_mut().poll(context).is_pending())).await;
    assert!(is_pending, "the lock is held, so the caller must wait");
    tokio::spawn(wait)
}

/// Acquires `key` in a runtime that then shuts down, so that the lock is not renewed and can't be released.
pub(crate) fn orphan(fx: &AnyFixture, options: &Options, key: &Key) -> LockGuard {
    in_own_runtime(async { take(&client_with(fx, options).await, key).await })
}
