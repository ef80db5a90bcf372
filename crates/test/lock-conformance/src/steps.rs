//! The steps that properties are made of. Each says, when it fails, what was promised and what was seen.

use std::{
    future::{Future, poll_fn},
    panic,
    pin::pin,
    task::Poll,
    thread,
    time::{Duration, Instant},
};

use lock_core::{AnyLocker, Key, LockGuard, Options, Result, Waiting, backend::with_background};
use rand::RngExt;
use test_cluster::{Scaled, scaled};
use tokio::{runtime, task, time};

use crate::AnyFixture;
pub(crate) use crate::common::*;

/// How much later than its lease ends a dead holder's key may be taken.
pub(crate) const GRACE: Scaled = Scaled::from_secs(2);

/// The TTL of [`brief`] options.
pub(crate) const TTL: Scaled = Scaled::from_secs(2);

/// Options for properties that do not wait for the end of a lease.
pub(crate) fn patient() -> Options {
    Options::default().with_ttl(scaled(Duration::from_secs(30)))
}

/// Options for properties that do.
pub(crate) fn brief() -> Options {
    options_with_ttl(TTL.get())
}

/// Options with which a client neither renews nor polls for a long time, so a waiter depends on being notified.
pub(crate) fn quiet() -> Options {
    patient().with_ttl(30 * SOON.get())
}

/// A key that nothing else uses.
pub(crate) fn fresh_key() -> Key {
    let number: u64 = rand::rng().random();
    Key::new(&format!("conformance-{number:016x}")).expect("a short key")
}

/// A fresh client with [`patient`] options.
pub(crate) async fn client(fx: &AnyFixture) -> AnyLocker {
    client_with(fx, &patient()).await
}

/// A fresh client.
pub(crate) async fn client_with(fx: &AnyFixture, options: &Options) -> AnyLocker {
    let connected = repeated(|| fx.locker(options)).await;
    connected.unwrap_or_else(|error| panic!("a fresh client with {options:?}: {error:?}"))
}

/// Servers on a busy machine may not answer within a brief request timeout, so a transient error is tried again, as
/// users are told to do.
pub(crate) async fn repeated<T, F: Future<Output = Result<T>>>(call: impl Fn() -> F) -> Result<T> {
    let begun = Instant::now();
    loop {
        match call().await {
            Err(error) if error.is_transient() && begun.elapsed() < 4 * SOON.get() => {}
            outcome => return outcome,
        }
    }
}

/// Takes a key that must be free. A try that failed since the machine is busy is repeated, as its users are told to do,
/// and what it left may have the key for a moment.
pub(crate) async fn take(locker: &AnyLocker, key: &Key) -> LockGuard {
    match locker.try_lock(key.as_str()).await {
        Ok(Some(guard)) => guard,
        Ok(None) => panic!("{key:?} must be free, but is held"),
        Err(error) if error.is_transient() => take_within(SOON.get(), locker, key).await,
        Err(error) => panic!("{key:?} must be free, but a try failed: {error:?}"),
    }
}

/// Tries for a key that must be held.
pub(crate) async fn assert_held(locker: &AnyLocker, key: &Key) {
    let tried = locker.try_lock(key.as_str()).await;
    assert!(matches!(tried, Ok(None)), "{key:?} must be held, so a try must be refused; it gave {tried:?}");
}

/// Acquires a key, by waiting if the backend can, else by trying.
pub(crate) async fn acquire(locker: &AnyLocker, key: &Key) -> LockGuard {
    if locker.capabilities().waiting != Waiting::Never {
        let acquired = locker.lock(key.as_str()).await;
        return acquired.unwrap_or_else(|error| panic!("a wait for {key:?} must end in a lock: {error:?}"));
    }
    loop {
        let tried = locker.try_lock(key.as_str()).await;
        match tried.unwrap_or_else(|error| panic!("a try for {key:?}: {error:?}")) {
            Some(guard) => return guard,
            None => time::sleep(Duration::from_millis(1)).await,
        }
    }
}

/// Takes a key that must become free within `bound`.
pub(crate) async fn take_within(bound: Duration, locker: &AnyLocker, key: &Key) -> LockGuard {
    eventually(&format!("{key:?} to be free"), bound, || async {
        let tried = locker.try_lock(key.as_str()).await;
        tried.map_err(|error| format!("a try failed: {error:?}"))?.ok_or_else(|| "it is held".to_owned())
    })
    .await
}

/// Gives back a lock that must be held until now.
pub(crate) async fn release(guard: LockGuard) {
    let key = guard.key().clone();
    guard.release().await.unwrap_or_else(|error| panic!("the lock on {key:?} was held until now: {error:?}"));
}

/// How much there is for `key` on the servers.
pub(crate) async fn traces(fx: &AnyFixture, key: &Key) -> usize {
    fx.traces(key)
        .await
        .unwrap_or_else(|error| panic!("the fixture must count the traces of {key:?}: {error:#}"))
}

/// Waits until nothing is left of `key`.
pub(crate) async fn assert_no_traces(fx: &AnyFixture, key: &Key, bound: Duration) {
    eventually(&format!("no trace of {key:?}"), bound, || async {
        match traces(fx, key).await {
            0 => Ok(()),
            left => Err(format!("{left} left")),
        }
    })
    .await;
}

/// Drops `future` after its `polls`-th poll; `None` if it was not done by then.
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

/// Blocks on `future` in a runtime of its own, of one thread, and drops the runtime. Its lockers work in the background
/// there too, as in a process of their own.
///
/// What blocks the thread there blocks all that runs in that runtime, and nothing else.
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
    let is_pending: bool = poll_fn(|context| Poll::Ready(wait.as_mut().poll(context).is_pending())).await;
    assert!(is_pending, "the lock is held, so the caller must wait");
    tokio::spawn(wait)
}

/// A hold whose runtime has ended, so that nobody renews it and nobody can release it.
pub(crate) fn orphan(fx: &AnyFixture, options: &Options, key: &Key) -> LockGuard {
    in_own_runtime(async { take(&client_with(fx, options).await, key).await })
}
