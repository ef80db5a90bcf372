//! Helpers that the tests of all crates share.
//!
//! A helper that fails panics with what it expected and what it observed. If its future is dropped, it releases the
//! locks that it holds.

use std::{
    env, error, fmt,
    future::{Future, ready},
    pin::pin,
    process::Command,
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use lock_core::{
    Error, ErrorKind, Evict, LockGuard, Locker, Once, OptionalExt, Options, Result, Run,
    backend::WaitingBackend, inspect::Identity,
};
use test_cluster::{Scaled, timing::TIMED_OUT};
use tokio::{
    task::{JoinHandle, JoinSet, unconstrained},
    time,
};

/// The timeout for an operation that takes a few round trips. No lease with `long_ttl` options expires within it.
pub(crate) const SOON: Scaled = Scaled::from_secs(5);

/// A timeout that is only reached if something hangs, however busy the machine is.
pub const HANG_TIMEOUT: Scaled = Scaled::from_secs(30);

/// Returns options with which a lease tolerates the stalls of a busy machine as well as `ttl` allows.
pub fn options_with_ttl(ttl: Duration) -> Options {
    Options::default()
        .with_ttl(ttl)
        .with_renew_every(ttl / 4)
        .with_request_timeout(ttl / 3)
        .with_min_validity(ttl / 5)
}

/// Calls `probe` until it returns `Ok`, for at most `timeout`. A probe's error describes what it observed instead.
pub async fn eventually<T, S: fmt::Display, F: Future<Output = Result<T, S>>>(
    what: &str,
    timeout: Duration,
    mut probe: impl FnMut() -> F,
) -> T {
    let start = Instant::now();
    let mut pause = Duration::from_millis(1);
    loop {
        // Reading the clock first ensures that the last probe starts after the timeout has elapsed.
        let elapsed = start.elapsed();
        match probe().await {
            Ok(found) => return found,
            Err(status) if elapsed >= timeout => {
                panic!("{TIMED_OUT} waited {timeout:?} for {what}; last seen: {status}")
            }
            Err(_) => time::sleep(pause.min(timeout.saturating_sub(start.elapsed()))).await,
        }
        pause = (pause * 2).min(Duration::from_millis(50));
    }
}

/// Awaits `future`, which must complete within `timeout`.
pub async fn within<T>(what: &str, timeout: Duration, future: impl Future<Output = T>) -> T {
    let start = Instant::now();
    let result = time::timeout(timeout, future).await;
    // A future that blocks its thread can't be interrupted, so it may complete after the timeout.
    match (result, start.elapsed()) {
        (Ok(output), took) if took <= timeout => output,
        (Ok(_), took) => panic!("{TIMED_OUT} {what}: it must complete within {timeout:?}, but took {took:?}"),
        (Err(_), _) => {
            panic!("{TIMED_OUT} {what}: it must complete within {timeout:?}, but is still pending")
        }
    }
}

/// Waits until `probe` returns `expected`, for at most [`HANG_TIMEOUT`].
pub async fn becomes<T: PartialEq + fmt::Debug>(
    what: &str,
    expected: T,
    mut probe: impl FnMut() -> anyhow::Result<T>,
) {
    eventually(what, HANG_TIMEOUT.get(), || {
        let actual = probe();
        let is_expected = matches!(&actual, Ok(actual) if *actual == expected);
        ready(if is_expected { Ok(()) } else { Err(format!("{actual:?}, not {expected:?}")) })
    })
    .await;
}

/// Awaits `future`, which must complete within [`HANG_TIMEOUT`].
pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    within(what, HANG_TIMEOUT.get(), future).await
}

/// A task that waits for a key.
pub type Waiter = JoinHandle<Result<LockGuard>>;

/// Spawns a task that waits for `key`.
pub fn wait<B: WaitingBackend>(locker: &Locker<B>, key: &str) -> Waiter {
    let locker = locker.clone();
    let key = key.to_owned();
    tokio::spawn(async move { locker.lock(&key).await })
}

/// Awaits the lock of a waiter.
pub async fn served(waiter: Waiter) -> LockGuard {
    soon("a wait for a key that is free", waiter).await.expect("no panic").expect("the waiter gets the lock")
}

/// Checks that `other` can't acquire `key` while `holder` has it, and that it gets the key after the release.
pub async fn assert_handoff<A: WaitingBackend, B: WaitingBackend>(
    holder: &Locker<A>,
    other: &Locker<B>,
    key: &str,
) {
    let guard = holder.lock(key).await.expect("the key is free");
    guard.verify().await.expect("the lock is held");
    assert!(
        other.try_lock(key).await.optional().expect("an attempt").is_none(),
        "{key:?} is held by another client"
    );
    let waiter = wait(other, key);
    // why: a waiter that starts later finds the key free, which can't make the test fail
    time::sleep(Duration::from_millis(300)).await;
    let token = guard.fencing_token();
    guard.release().await.expect("the lock must still be held");
    let next = served(waiter).await;
    assert!(next.fencing_token() > token, "tokens must increase: {token}, then {next:?}");
    next.release().await.expect("the lock must still be held");
}

/// Asserts that `result` is an error of `kind`. `what` describes the call.
pub(crate) fn assert_fails<T: fmt::Debug>(what: &str, result: Result<T>, kind: ErrorKind) -> Error {
    match result {
        Err(error) if error.kind() == kind => error,
        other => panic!("{what} must fail as {kind:?}; it returned {other:?}"),
    }
}

/// Asserts that `result` is an error of `kind`, and that its message or one of its sources contains `expected`. The
/// error must not contain `secret`, which would mean that it reveals a password.
pub fn assert_rejected<T: fmt::Debug>(result: Result<T>, kind: ErrorKind, expected: &str) -> Error {
    let error = assert_fails(expected, result, kind);
    let mut message = error.to_string();
    let mut cause = error::Error::source(&error);
    while let Some(error) = cause {
        message += &format!(": {error}");
        cause = error.source();
    }
    assert!(message.contains(expected), "expected {expected:?} in {message:?}");
    assert!(!format!("{message} {error:?}").contains("secret"), "the error reveals a password: {error:?}");
    error
}

/// Asserts that `locks` grants nothing until it reports a recovery pause with this `cause`, and returns that error.
pub async fn assert_paused<B: WaitingBackend>(locks: &Locker<B>, cause: &str) -> Error {
    let paused = eventually("a recovery pause", HANG_TIMEOUT.get(), || async {
        let attempt = locks.lock_timeout("paused", Duration::from_millis(100)).await;
        let error = attempt.expect_err("the server must not grant a lock");
        if error.is_recovery_pause() { Ok(error) } else { Err(error) }
    });
    assert_rejected::<()>(Err(paused.await), ErrorKind::Unavailable, cause)
}

/// Runs `work` with the servers paused during its first poll, so that it issues all of its initial requests before any
/// response arrives.
pub async fn run_concurrently<T>(
    pause: impl FnOnce() -> anyhow::Result<()>,
    resume: impl FnOnce() -> anyhow::Result<()>,
    work: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let mut work = pin!(unconstrained(work));
    pause()?;
    assert!(work.as_mut().now_or_never().is_none(), "the servers are paused");
    resume()?;
    Ok(work.await)
}

/// Returns a command that runs a single test of this binary in a subprocess. The test needs its own environment
/// variable to detect that it is the subprocess. Standard error only contains what the test writes to it.
#[must_use]
pub fn test_subprocess(test: &str) -> Command {
    let mut command = Command::new(env::current_exe().expect("the path of the test binary"));
    command.args([test, "--exact", "--nocapture", "--include-ignored"]);
    command
}

/// Acquires the keys `orders/0` to `orders/<count - 1>` concurrently.
pub async fn hold_many<B: WaitingBackend>(locker: &Locker<B>, count: usize) -> Result<Vec<LockGuard>> {
    let mut acquires = JoinSet::new();
    for number in 0..count {
        let locker = locker.clone();
        acquires.spawn(async move { locker.lock(&format!("orders/{number}")).await });
    }
    acquires.join_all().await.into_iter().collect()
}

/// Completes the pending run `name` of `key`, and checks that it appears in the run history.
pub async fn do_run<B: WaitingBackend>(locker: &Locker<B>, key: &str, name: &str) {
    match locker.once(key, &Run::named(name)).await {
        Ok(Once::Mine(run)) => run.done().await.expect("the lock is held, so the run can be recorded"),
        other => panic!("run {name} of {key:?} is pending, so it must be granted; once returned {other:?}"),
    }
    let last = locker.last_run(key).await.expect("the backend stores a run history").expect("a run was done");
    assert_eq!(last.run, name, "the run history must contain the last run");
}

/// Acquires `key` and then evicts the holder immediately, as an operator would.
pub async fn acquire_and_evict<B: WaitingBackend>(locker: &Locker<B>, key: &str) {
    let guard = soon("the key", locker.lock(key)).await.expect("the servers respond");
    let holder = locker.holder(key).await.expect("the servers respond").expect("the key is held");
    let evicted = locker.evict(&holder, Evict::AtOnce, Identity::here("ann")).await;
    assert!(evicted.expect("the servers respond"), "the key was held");
    drop(guard);
}

/// Sleeps for `time`, and asserts that the locks are still held.
pub async fn assert_held_for(guards: &[LockGuard], time: Duration) {
    // why: only waiting for longer than the TTL can show that renewals continue
    time::sleep(time).await;
    for guard in guards {
        assert!(guard.is_held(), "{:?} was lost: {:?}", guard.key(), guard.loss_reason());
    }
}
