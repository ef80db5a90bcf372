//! Release: a key given back is free at once, and nobody else's hold ever is.

use std::{panic, thread, time::Duration};

use futures_util::{FutureExt, TryFutureExt};
use lock_core::{AnyLocker, ErrorKind, Key, LockGuard, backend::Effect};
use test_cluster::{Behaviour::Delay, Direction::ToServer};
use tokio::time;

use crate::{AnyFixture, link::Link, steps::*};

properties! {
    release_frees_at_once,
    a_dropped_guard_frees,
    a_guard_may_outlive_its_runtime,
    a_release_after_the_end_of_its_runtime_says_so [Servers],
    a_background_release_leaves_the_next_hold,
    a_release_after_loss_says_so [Servers],
    a_stale_release_frees_nothing [Servers],
    a_stale_guard_dropped_frees_nothing [Servers],
    a_release_without_an_answer_is_repeated [Servers, PausedServers],
    close_waits_for_background_releases,
    close_leaves_live_guards_alone,
    close_leaves_no_place_in_a_queue [Told, Servers],
    close_releases_a_lock_that_no_waiter_has_taken [Told, Servers, Network],
    a_closed_locker_refuses,
}

/// As soon as a release has returned, the key can be taken, and nothing is left of the hold.
async fn release_frees_at_once(fx: &AnyFixture) {
    let (key, one, other) = (fresh_key(), client(fx).await, client(fx).await);
    for _ in 0..20 {
        release(take(&one, &key).await).await;
        release(take(&other, &key).await).await;
    }
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// Dropping a guard gives its key back in the background: in a task, on a thread that knows nothing of the runtime, or
/// by a panic.
async fn a_dropped_guard_frees(fx: &AnyFixture) {
    let (key, one, other) = (fresh_key(), client(fx).await, client(fx).await);
    let ways: [fn(LockGuard); 3] = [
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
    for give_up in ways {
        give_up(take(&one, &key).await);
        release(take_within(SOON.get(), &other, &key).await).await;
        assert_no_traces(fx, &key, SOON.get()).await;
    }
}

/// A guard dropped after its runtime has ended does not panic; at the latest the end of the lease frees the key.
async fn a_guard_may_outlive_its_runtime(fx: &AnyFixture) {
    let (key, other) = (fresh_key(), client(fx).await);
    drop(orphan(fx, &brief(), &key));
    release(take_within(TTL.get() + GRACE.get(), &other, &key).await).await;
}

/// What fails because the guard's runtime has ended says that this is why. Where no runtime is needed, nothing fails.
async fn a_release_after_the_end_of_its_runtime_says_so(fx: &AnyFixture) {
    let keys = [fresh_key(), fresh_key()];
    let [released, verified] = keys.each_ref().map(|key| orphan(fx, &patient(), key));
    let looked = within("a look", SOON.get(), verified.verify()).await;
    let released = within("a release", SOON.get(), released.release()).await;
    for (what, outcome) in [("a look", looked), ("a release", released)] {
        if outcome.is_err() {
            assert_fails(&format!("{what} after the end of its runtime"), outcome, ErrorKind::Closed);
        }
    }
}

/// The release of a dropped guard, which may be late, does not touch the hold that the same client has next.
async fn a_background_release_leaves_the_next_hold(fx: &AnyFixture) {
    let (key, locker) = (fresh_key(), client(fx).await);
    for round in 0..50 {
        drop(take_within(SOON.get(), &locker, &key).await);
        let next = take_within(SOON.get(), &locker, &key).await;
        // Whatever was under way when the key was taken has arrived by the time of the second answer.
        for _ in 0..2 {
            let verified = next.verify().await;
            assert!(
                verified.is_ok(),
                "round {round}: the next hold was freed by the release of the one before: {verified:?}"
            );
        }
        release(next).await;
    }
}

/// Releasing a lock that was lost fails as `Lost`, also if the holder learns of the loss only now.
async fn a_release_after_loss_says_so(fx: &AnyFixture) {
    let (key, locker) = (fresh_key(), client(fx).await);
    let guard = take(&locker, &key).await;
    fx.lose(&key).await.expect("the fixture loses a key");
    assert_fails("a release after the loss", guard.release().await, ErrorKind::Lost);
}

/// The release of a lost lock leaves the hold of whoever came after.
async fn a_stale_release_frees_nothing(fx: &AnyFixture) {
    let (key, one, other) = (fresh_key(), client(fx).await, client(fx).await);
    let stale = take(&one, &key).await;
    fx.lose(&key).await.expect("the fixture loses a key");
    let successor = take(&other, &key).await;
    let released = stale.release().await;
    let verified = successor.verify().await;
    assert!(
        verified.is_ok(),
        "a stale release must leave the hold of the successor, which found {verified:?}"
    );
    assert_fails("a stale release", released, ErrorKind::Lost);
    assert_held(&one, &key).await;
    release(successor).await;
}

/// The drop of a lost guard leaves the hold of whoever came after.
async fn a_stale_guard_dropped_frees_nothing(fx: &AnyFixture) {
    let (key, one, other) = (fresh_key(), client(fx).await, client(fx).await);
    let stale = take(&one, &key).await;
    fx.lose(&key).await.expect("the fixture loses a key");
    let successor = take(&other, &key).await;
    drop(stale);
    within("the release in the background", SOON.get(), one.close()).await;
    let verified = successor.verify().await;
    assert!(verified.is_ok(), "a stale drop must leave the hold of the successor, which found {verified:?}");
    release(successor).await;
}

/// A release that got no answer fails as `Unavailable` and is repeated until the key is free.
async fn a_release_without_an_answer_is_repeated(fx: &AnyFixture) {
    let (key, locker) = (fresh_key(), client(fx).await);
    let guard = take(&locker, &key).await;
    fx.pause().await.expect("the fixture pauses its servers");
    let released = within("a release from frozen servers", 2 * SOON.get(), guard.release()).await;
    assert_fails("a release from frozen servers", released, ErrorKind::Unavailable);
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

/// A guard that lives when its locker is closed stays held, and can be released.
async fn close_leaves_live_guards_alone(fx: &AnyFixture) {
    let (key, locker) = (fresh_key(), client(fx).await);
    let guard = take(&locker, &key).await;
    within("close with a live guard", SOON.get(), locker.close()).await;
    assert!(guard.is_held(), "close must leave a live guard held");
    guard.verify().await.expect("close leaves the hold of a live guard");
    release(guard).await;
    assert_eq!(traces(fx, &key).await, 0, "a release after close leaves nothing");
}

/// `close` ends those who wait, and when it returns they have left the queue.
async fn close_leaves_no_place_in_a_queue(fx: &AnyFixture) {
    let (key, holder, locker) = (fresh_key(), client(fx).await, client(fx).await);
    let guard = take(&holder, &key).await;
    let before = traces(fx, &key).await;
    let waiters = [(); 2].map(|()| {
        let (locker, key) = (locker.clone(), key.clone());
        tokio::spawn(async move { locker.lock(key.as_str()).await })
    });
    // why: where no order is promised, a place in a queue need not be seen; too short a time hides a fault but invents
    // none
    time::sleep(GRACE.get() / 4).await;
    within("close", SOON.get(), locker.close()).await;
    assert_eq!(traces(fx, &key).await, before, "after close no waiter has a place in the queue of {key:?}");
    for waiter in waiters {
        let waited = within("the end of a wait", SOON.get(), waiter).await.expect("no panic");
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
        let locker = link.client(fx, &patient()).await;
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

/// After `close`, in all clones, an acquire fails as `Closed` and does nothing.
async fn a_closed_locker_refuses(fx: &AnyFixture) {
    let (key, locker) = (fresh_key(), client(fx).await);
    let clone = locker.clone();
    within("close", SOON.get(), locker.close()).await;
    let error = assert_fails("a try after close", clone.try_lock(key.as_str()).await, ErrorKind::Closed);
    assert_eq!(error.effect(), Effect::None, "a refusal has no effect, and must say so: {error:?}");
    assert_eq!(traces(fx, &key).await, 0, "a refused try leaves nothing");
}
