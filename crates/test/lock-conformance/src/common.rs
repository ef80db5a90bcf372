//! Steps that the tests of all crates have in common.
//!
//! Each panics if it cannot be done, and says what was promised and what was seen. Dropped, it gives back what it
//! holds.

use std::{
    env, error, fmt,
    future::{Future, ready},
    pin::pin,
    process::Command,
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use lock_core::{
    Error, ErrorKind, Evict, Identity, LockGuard, Locker, Once, Options, Result, Run, backend::WaitingBackend,
};
use test_cluster::{Scaled, timing::TIMED_OUT};
use tokio::{
    task::{JoinHandle, JoinSet, unconstrained},
    time,
};

/// The bound of what takes a few round trips. No lease of the patient ends within it.
pub(crate) const SOON: Scaled = Scaled::from_secs(5);

/// Far above what anything takes, however busy the machine is; reached only when something hangs.
pub const HANG_TIMEOUT: Scaled = Scaled::from_secs(30);

/// Options with which a lease survives the pauses of a busy machine as well as its length allows.
pub fn options_with_ttl(ttl: Duration) -> Options {
    Options::default()
        .with_ttl(ttl)
        .with_renew_every(ttl / 4)
        .with_request_timeout(ttl / 3)
        .with_min_validity(ttl / 5)
}

/// Calls `probe` until it returns `Ok`, for at most `bound`. The error of a probe is what it saw instead.
pub async fn eventually<T, S: fmt::Display, F: Future<Output = Result<T, S>>>(
    what: &str,
    bound: Duration,
    mut probe: impl FnMut() -> F,
) -> T {
    let start = Instant::now();
    let mut pause = Duration::from_millis(1);
    loop {
        // The clock is read before the probe, so that the last probe starts when the bound has passed, not before.
        let elapsed = start.elapsed();
        match probe().await {
            Ok(found) => return found,
            Err(status) if elapsed >= bound => {
                panic!("{TIMED_OUT} waited {bound:?} for {what}; last seen: {status}")
            }
            Err(_) => time::sleep(pause.min(bound.saturating_sub(start.elapsed()))).await,
        }
        pause = (pause * 2).min(Duration::from_millis(50));
    }
}

/// Awaits `future`, which must end within `bound`.
pub async fn within<T>(what: &str, bound: Duration, future: impl Future<Output = T>) -> T {
    let start = Instant::now();
    let ended = time::timeout(bound, future).await;
    // A future that blocks its thread is not interrupted, and may come late.
    match (ended, start.elapsed()) {
        (Ok(output), took) if took <= bound => output,
        (Ok(_), took) => panic!("{TIMED_OUT} {what}: it must end within {bound:?}, and took {took:?}"),
        (Err(_), _) => panic!("{TIMED_OUT} {what}: it must end within {bound:?}, and has not"),
    }
}

/// Waits until `look` returns `expected`, for as long as [`HANG_TIMEOUT`].
pub async fn becomes<T: PartialEq + fmt::Debug>(
    what: &str,
    expected: T,
    mut look: impl FnMut() -> anyhow::Result<T>,
) {
    eventually(what, HANG_TIMEOUT.get(), || {
        let seen = look();
        let is_so = matches!(&seen, Ok(seen) if *seen == expected);
        ready(if is_so { Ok(()) } else { Err(format!("{seen:?}, not {expected:?}")) })
    })
    .await;
}

/// Awaits what ends within [`HANG_TIMEOUT`] unless it hangs.
pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    within(what, HANG_TIMEOUT.get(), future).await
}

/// A task that waits for a key.
pub type Waiter = JoinHandle<Result<LockGuard>>;

/// Has a task wait for `key`.
pub fn wait<B: WaitingBackend>(locker: &Locker<B>, key: &str) -> Waiter {
    let (locker, key) = (locker.clone(), key.to_owned());
    tokio::spawn(async move { locker.lock(&key).await })
}

/// Awaits the lock of a waiter.
pub async fn served(waiter: Waiter) -> LockGuard {
    soon("a wait for a key that is free", waiter).await.expect("no panic").expect("the wait ends in a lock")
}

/// Has `one` hold `key`, refuse it to `other`, and hand it over to it.
pub async fn assert_handoff<A: WaitingBackend, B: WaitingBackend>(
    one: &Locker<A>,
    other: &Locker<B>,
    key: &str,
) {
    let guard = one.lock(key).await.expect("the key is free");
    guard.verify().await.expect("it is held");
    assert!(other.try_lock(key).await.expect("a try").is_none(), "{key:?} is held by another");
    let waiting = wait(other, key);
    // why: a waiter that does not wait by then finds a free key, which is only easier
    time::sleep(Duration::from_millis(300)).await;
    let token = guard.fencing_token();
    guard.release().await.expect("it was held until now");
    let next = served(waiting).await;
    assert!(next.fencing_token() > token, "tokens grow: {token}, then {next:?}");
    next.release().await.expect("it was held until now");
}

/// Expects `result` to be an error of `kind`; `what` says of which call.
pub(crate) fn assert_fails<T: fmt::Debug>(what: &str, result: Result<T>, kind: ErrorKind) -> Error {
    match result {
        Err(error) if error.kind() == kind => error,
        other => panic!("{what} must fail as {kind:?}; it gave {other:?}"),
    }
}

/// Expects an error of `kind`, with `words` in its text or in a cause, and no password that has `secret` in it.
pub fn assert_rejected<T: fmt::Debug>(result: Result<T>, kind: ErrorKind, words: &str) -> Error {
    let error = assert_fails(words, result, kind);
    let (mut told, mut cause) = (error.to_string(), error::Error::source(&error));
    while let Some(error) = cause {
        told += &format!(": {error}");
        cause = error.source();
    }
    assert!(told.contains(words), "expected {words:?} in {told:?}");
    assert!(!format!("{told} {error:?}").contains("secret"), "a password is repeated: {error:?}");
    error
}

/// Does `work`, of which all first requests come before any answer, since the servers are paused meanwhile.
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

/// Returns a command that runs one test of this program alone, in a process of its own. The test finds by a variable of
/// its own that it is the other one. What it writes to standard error is all that stands there.
#[must_use]
pub fn test_subprocess(test: &str) -> Command {
    let mut command = Command::new(env::current_exe().expect("the path of this program"));
    command.args([test, "--exact", "--nocapture", "--include-ignored"]);
    command
}

/// Acquires the keys `orders/0` to `orders/<count - 1>`, all at once.
pub async fn hold_many<B: WaitingBackend>(locker: &Locker<B>, count: usize) -> Result<Vec<LockGuard>> {
    let mut acquires = JoinSet::new();
    for number in 0..count {
        let locker = locker.clone();
        acquires.spawn(async move { locker.lock(&format!("orders/{number}")).await });
    }
    acquires.join_all().await.into_iter().collect()
}

/// Does the run `name` of `key`, which must not be done yet, and expects its record.
pub async fn do_run<B: WaitingBackend>(locker: &Locker<B>, key: &str, name: &str) {
    match locker.once(key, &Run::named(name)).await {
        Ok(Once::Mine(run)) => run.done().await.expect("the lock is held, so the run can be recorded"),
        other => panic!("run {name} of {key:?} is not done, so it must be given; once gave {other:?}"),
    }
    let last = locker.last_run(key).await.expect("records are kept").expect("a run was done");
    assert_eq!(last.run, name, "the record must name the last run");
}

/// Takes `key` with a locker that has a name, and has an operator take the key away, at once.
pub async fn acquire_and_evict<B: WaitingBackend>(locker: &Locker<B>, key: &str) {
    let guard = soon("the key", locker.lock(key)).await.expect("the servers answer");
    let seen = eventually("the holder's name", SOON.get(), || async {
        let seen = locker.holder(key).await.map_err(|error| error.to_string())?;
        seen.filter(|seen| seen.identity.is_some()).ok_or_else(|| "a holder without one".to_owned())
    });
    let evicted = locker.evict(&seen.await, Evict::AtOnce, Identity::here("ann")).await;
    assert!(evicted.expect("the servers answer"), "the key was held");
    drop(guard);
}

/// Lets leases pass, and expects the locks to be held still.
pub async fn assert_held_for(guards: &[LockGuard], time: Duration) {
    // why: that renewals go on can only be shown by letting leases pass
    time::sleep(time).await;
    for guard in guards {
        assert!(guard.is_held(), "{:?} was lost: {:?}", guard.key(), guard.loss_reason());
    }
}
