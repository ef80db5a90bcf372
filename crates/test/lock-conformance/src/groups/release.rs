//! Releases: a release frees the key immediately, and never affects the lock of another holder.

use std::{panic, thread, time::Duration};

use futures_util::{FutureExt, TryFutureExt};
use lock_core::{AnyLocker, ErrorKind, Key, LockGuard, backend::Effect};
use test_cluster::{Behaviour::Delay, Direction::ToServer};
use tokio::time;

use crate::{AnyFixture, link::Link, steps::*};

properties! {
    release_frees_the_key_immediately,
    a_dropped_guard_frees_the_key,
    a_guard_may_outlive_its_runtime,
    a_failure_after_runtime_shutdown_is_reported_as_closed [Servers],
    a_background_release_does_not_affect_the_next_lock,
    releasing_a_lost_lock_fails [Servers],
    a_stale_release_frees_nothing [Servers],
    dropping_a_stale_guard_frees_nothing [Servers],
    a_release_without_a_response_is_retried [Servers, PausedServers],
    close_waits_for_background_releases,
    close_does_not_release_live_guards,
    close_removes_waiters_from_the_queue [Notified, Servers],
    close_releases_a_lock_that_no_waiter_has_taken [Notified, Servers, Network],
    a_closed_locker_rejects_acquires,
}

/// As soon as a release has returned, the key can be acquired. The lock leaves nothing behind.
async fn release_frees_the_key_immediately(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let other = client(fx).await;
    for _ in 0..20 {
        release(take(&locker, &key).await).await;
        release(take(&other, &key).await).await;
    }
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// Dropping a guard releases its key in the background, whether that happens in a task, on a thread without a runtime,
/// or during a panic.
async fn a_dropped_guard_frees_the_key(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let other = client(fx).await;
    let ways_to_drop: [fn(LockGuard); 3] = [
        drop,
        |guard| thread::spawn(move || drop(guard)).join().expect("the drop of a guard never panics"),
        |guard| {
            let panicked = panic::catch_unwind(panic::AssertUnwindSafe(move || {
                let _guard = guard;
                // Unlike a panic, this prints nothing.
                panic::resume_unwind(Box::new("a bug in the critical section"));
            }));
            assert!(panicked.is_err(), "the holder panics");
        },
    ];
    for drop_guard in ways_to_drop {
        drop_guard(take(&locker, &key).await);
        release(take_within(SOON.get(), &other, &key).await).await;
        assert_no_traces(fx, &key, SOON.get()).await;
    }
}

/// Dropping a guard after its runtime has shut down doesn't panic. The key is free when the lease expires, if not
/// before.
async fn a_guard_may_outlive_its_runtime(fx: &AnyFixture) {
    let key = fresh_key();
    let other = client(fx).await;
    drop(orphan(fx, &short_ttl(), &key));
    release(take_within(TTL.get() + GRACE.get(), &other, &key).await).await;
}

/// A call that fails because the guard's runtime has shut down returns `Closed`. It may succeed if the backend doesn't
/// need that runtime.
async fn a_failure_after_runtime_shutdown_is_reported_as_closed(fx: &AnyFixture) {
    let keys = [fresh_key(), fresh_key()];
    let [released, verified] = keys.each_ref().map(|key| orphan(fx, &long_ttl(), key));
    let verify_result = within("verify", SOON.get(), verified.verify()).await;
    let released = within("a release", SOON.get(), released.release()).await;
    for (what, outcome) in [("verify", verify_result), ("a release", released)] {
        if outcome.is_err() {
            assert_fails(&format!("{what} after the runtime has shut down"), outcome, ErrorKind::Closed);
        }
    }
}

/// The release of a dropped guard doesn't affect the same client's next lock, even if the release is delayed.
async fn a_background_release_does_not_affect_the_next_lock(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    for round in 0..50 {
        drop(take_within(SOON.get(), &locker, &key).await);
        let next = take_within(SOON.get(), &locker, &key).await;
        // Any request that was in flight when the key was acquired has arrived by the time of the second response.
        for _ in 0..2 {
            let verified = next.verify().await;
            assert!(
                verified.is_ok(),
                "round {round}: the next lock was freed by the previous release: {verified:?}"
            );
        }
        release(next).await;
    }
}

/// Releasing a lost lock fails as `Lost`, even if the holder hadn't detected the loss before.
async fn releasing_a_lost_lock_fails(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let guard = take(&locker, &key).await;
    fx.lose(&key).await.expect("the fixture deletes the lock");
    assert_fails("a release after the loss", guard.release().await, ErrorKind::Lost);
}

/// Releasing a lost lock doesn't affect the next holder.
async fn a_stale_release_frees_nothing(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let other = client(fx).await;
    let stale = take(&locker, &key).await;
    fx.lose(&key).await.expect("the fixture deletes the lock");
    let successor = take(&other, &key).await;
    let released = stale.release().await;
    let verified = successor.verify().await;
    assert!(verified.is_ok(), "a stale release must not affect the successor; verify returned {verified:?}");
    assert_fails("a stale release", released, ErrorKind::Lost);
    assert_held(&locker, &key).await;
    release(successor).await;
}

/// Dropping the guard of a lost lock doesn't affect the next holder.
async fn dropping_a_stale_guard_frees_nothing(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let other = client(fx).await;
    let stale = take(&locker, &key).await;
    fx.lose(&key).await.expect("the fixture deletes the lock");
    let successor = take(&other, &key).await;
    drop(stale);
    within("the release in the background", SOON.get(), locker.close()).await;
    let verified = successor.verify().await;
    assert!(verified.is_ok(), "a stale drop must not affect the successor; verify returned {verified:?}");
    release(successor).await;
}

/// A release that gets no response fails as `Unavailable`, and is retried until the key is free.
async fn a_release_without_a_response_is_retried(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let guard = take(&locker, &key).await;
    fx.pause().await.expect("the fixture pauses its servers");
    let released = within("a release on paused servers", 2 * SOON.get(), guard.release()).await;
    assert_fails("a release on paused servers", released, ErrorKind::Unavailable);
    fx.resume().await.expect("the fixture resumes its servers");
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// When `close` returns, the keys of all guards dropped before are free.
async fn close_waits_for_background_releases(fx: &AnyFixture) {
    let locker = client(fx).await;
    let mut keys = Vec::new();
    for _ in 0..20 {
        keys.push(fresh_key());
        drop(take(&locker, &keys[keys.len() - 1]).await);
    }
    within("close", SOON.get(), locker.close()).await;
    for key in &keys {
        let left = traces(fx, key).await;
        assert_eq!(left, 0, "after close nothing may be left of {key:?}");
    }
}

/// A guard stays held when its locker is closed, and can still be released.
async fn close_does_not_release_live_guards(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let guard = take(&locker, &key).await;
    within("close with a live guard", SOON.get(), locker.close()).await;
    assert!(guard.is_held(), "close must leave a live guard held");
    guard.verify().await.expect("close must not release the lock of a live guard");
    release(guard).await;
    assert_eq!(traces(fx, &key).await, 0, "a release after close leaves nothing");
}

/// `close` fails all waiters, and they have left the queue by the time it returns.
async fn close_removes_waiters_from_the_queue(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let locker = client(fx).await;
    let guard = take(&holder, &key).await;
    let before = traces(fx, &key).await;
    let waiters = [(); 2].map(|()| {
        let (locker, key) = (locker.clone(), key.clone());
        tokio::spawn(async move { locker.lock(key.as_str()).await })
    });
    // why: a backend without FIFO order may not show waiters; too short a time can hide a bug, but not invent one
    time::sleep(GRACE.get() / 4).await;
    within("close", SOON.get(), locker.close()).await;
    assert_eq!(traces(fx, &key).await, before, "after close, no waiter may be queued for {key:?}");
    for waiter in waiters {
        let waited = within("a wait in a closed locker", SOON.get(), waiter).await.expect("no panic");
        assert_fails("a wait in a closed locker", waited, ErrorKind::Closed);
    }
    release(guard).await;
}

/// A waiter is cancelled just after its locker has acquired a lock or a permit for it.
async fn close_releases_a_lock_that_no_waiter_has_taken(fx: &AnyFixture) {
    let holder = client(fx).await;
    for kind in ["lock", "permit", "shared lock"] {
        let name = fresh_key();
        let link = Link::of(fx);
        let locker = link.client(fx, &long_ttl()).await;
        // Closing a locker must also cover the waiters of its wrappers.
        let permits = AnyLocker::new((*locker).clone()).permits(name.as_str(), 1);
        let (key, mut waiting) = match kind {
            "lock" => (name.clone(), locker.lock(name.as_str()).map_ok(drop).boxed()),
            "permit" => {
                let key = Key::new(&format!("{}#permit0", name.as_str())).expect("the key is valid");
                (key, permits.acquire().map_ok(drop).boxed())
            }
            _ if !locker.capabilities().shared => continue,
            _ => (name.clone(), locker.lock_shared(name.as_str()).map_ok(drop).boxed()),
        };
        let guard = take(&holder, &key).await;
        let early = time::timeout(GRACE.get() / 4, &mut waiting).await;
        assert!(early.is_err(), "{key:?} is held, but the wait for a {kind} returned {early:?}");
        release(guard).await;
        // why: nothing reports that the locker has the lock; too short a time can hide a bug, but not invent one
        time::sleep(Duration::from_millis(200)).await;
        link.each(|proxy| proxy.set(ToServer, Delay(Duration::from_millis(100))));
        drop(waiting);
        within("close", SOON.get(), locker.close()).await;
        assert_eq!(traces(fx, &key).await, 0, "close must not leave the {kind} on {key:?} behind");
    }
}

/// After `close`, an acquire on any clone fails as `Closed` and has no effect.
async fn a_closed_locker_rejects_acquires(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let clone = locker.clone();
    within("close", SOON.get(), locker.close()).await;
    let error = assert_fails("an attempt after close", clone.try_lock(key.as_str()).await, ErrorKind::Closed);
    assert_eq!(error.effect(), Effect::None, "a rejected call must report that it had no effect: {error:?}");
    assert_eq!(traces(fx, &key).await, 0, "a rejected attempt leaves nothing");
}
