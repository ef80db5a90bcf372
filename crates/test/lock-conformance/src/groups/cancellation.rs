//! Cancellation: an acquire that is cancelled at any point leaves nothing behind.

use std::time::Duration;

use lock_core::{AnyLocker, ErrorKind, Key};
use rand::RngExt;
use tokio::time;

use crate::{AnyFixture, steps::*};

/// More polls than any acquire of a free key takes.
pub(super) const MANY_POLLS: usize = 64;

/// A future that isn't woken for this long is assumed to be waiting for the release.
pub(super) const PARKED: Duration = Duration::from_millis(250);

properties! {
    a_try_lock_dropped_at_any_poll_leaves_nothing,
    a_lock_dropped_at_any_poll_leaves_nothing [Waiting],
    a_try_lock_dropped_at_any_time_leaves_nothing,
    a_waiter_dropped_at_any_poll_leaves_nothing [Waiting],
    a_dropped_waiter_does_not_block_the_next [Waiting],
    a_waiter_dropped_as_the_key_is_freed_leaves_it_free [Waiting],
    a_release_dropped_at_any_poll_still_frees_the_key,
    cleanup_does_not_release_the_next_lock,
    a_grant_after_cancellation_is_cleaned_up [Servers, PausedServers],
    a_grant_after_a_timeout_is_cleaned_up [Servers, PausedServers],
}

/// A `try_lock` that is dropped after any poll is cleaned up before its lease expires, and the key can be acquired.
async fn a_try_lock_dropped_at_any_poll_leaves_nothing(fx: &AnyFixture) {
    dropped_at_any_poll(fx, false).await;
}

/// The same holds for `lock` on a free key.
async fn a_lock_dropped_at_any_poll_leaves_nothing(fx: &AnyFixture) {
    dropped_at_any_poll(fx, true).await;
}

async fn dropped_at_any_poll(fx: &AnyFixture, waits: bool) {
    let (locker, other) = (client(fx).await, client(fx).await);
    for polls in 1..=MANY_POLLS {
        let key = fresh_key();
        let acquire = async {
            match waits {
                true => drop(locker.lock(key.as_str()).await),
                false => drop(locker.try_lock(key.as_str()).await.optional()),
            }
        };
        let acquired = dropped_after(polls, acquire).await;
        assert_nothing_left(fx, &other, &key).await;
        if acquired.is_some() {
            return;
        }
    }
    panic!("an acquire of a free key must be done after {MANY_POLLS} polls");
}

/// A `try_lock` that is dropped after a random time, while its request or response is in flight, is cleaned up before
/// its lease expires.
async fn a_try_lock_dropped_at_any_time_leaves_nothing(fx: &AnyFixture) {
    let (locker, other) = (client(fx).await, client(fx).await);
    for _ in 0..40 {
        let key = fresh_key();
        let delay = Duration::from_micros(rand::rng().random_range(0..2_000));
        drop(time::timeout(delay, locker.try_lock(key.as_str())).await);
        assert_nothing_left(fx, &other, &key).await;
    }
}

/// A waiter that is dropped after any poll, or while it is parked, leaves nothing behind.
async fn a_waiter_dropped_at_any_poll_leaves_nothing(fx: &AnyFixture) {
    let (locker, other) = (client(fx).await, client(fx).await);
    for polls in 1..=MANY_POLLS {
        let key = fresh_key();
        let guard = take(&other, &key).await;
        let waited = time::timeout(PARKED, dropped_after(polls, locker.lock(key.as_str()))).await;
        let parked = waited.is_err();
        assert!(
            !matches!(waited, Ok(Some(_))),
            "{key:?} is held, so the wait must not complete; it returned {waited:?}"
        );
        release(guard).await;
        assert_nothing_left(fx, &other, &key).await;
        if parked {
            return;
        }
    }
    panic!("a wait for a held key must park within {MANY_POLLS} polls");
}

/// The waiter behind one that was dropped gets the key.
async fn a_dropped_waiter_does_not_block_the_next(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let guard = take(&holder, &key).await;
    let dropped = client(fx).await;
    let next = other.clone();
    let waits = async {
        let cancelled = time::timeout(PARKED, dropped.lock(key.as_str()));
        let (cancelled, acquired) = tokio::join!(cancelled, next.lock(key.as_str()));
        assert!(cancelled.is_err(), "{key:?} was held all the time; the wait returned {cancelled:?}");
        acquired.expect("the next client's wait")
    };
    let hold = async {
        time::sleep(2 * PARKED).await;
        release(guard).await;
    };
    let (acquired, ()) =
        within("the next client's wait", SOON.get(), async { tokio::join!(waits, hold) }).await;
    release(acquired).await;
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// A waiter dropped at about the moment when the key is freed leaves it free.
async fn a_waiter_dropped_as_the_key_is_freed_leaves_it_free(fx: &AnyFixture) {
    let (holder, waiter) = (client(fx).await, client(fx).await);
    for _ in 0..40 {
        let key = fresh_key();
        let guard = take(&holder, &key).await;
        let delay = Duration::from_micros(rand::rng().random_range(0..4_000));
        let wait = time::timeout(Duration::from_millis(5), waiter.lock(key.as_str()));
        let hold = async {
            time::sleep(Duration::from_millis(3) + delay).await;
            release(guard).await;
        };
        let (acquired, ()) = tokio::join!(wait, hold);
        drop(acquired);
        assert_nothing_left(fx, &holder, &key).await;
    }
}

/// A release that is dropped after any poll continues in the background.
async fn a_release_dropped_at_any_poll_still_frees_the_key(fx: &AnyFixture) {
    let (locker, other) = (client(fx).await, client(fx).await);
    for polls in 1..=MANY_POLLS {
        let key = fresh_key();
        let guard = take(&locker, &key).await;
        let released = dropped_after(polls, guard.release()).await;
        assert_nothing_left(fx, &other, &key).await;
        match released {
            Some(Ok(())) => return,
            Some(Err(error)) => panic!("{key:?} must still be held: {error:?}"),
            None => {}
        }
    }
    panic!("a release must be done after {MANY_POLLS} polls");
}

/// The cleanup of a dropped attempt doesn't affect the same client's next lock, even if the cleanup is delayed.
async fn cleanup_does_not_release_the_next_lock(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    for round in 0..60 {
        drop(dropped_after(1 + round % 4, locker.try_lock(key.as_str())).await);
        let next = take_within(SOON.get(), &locker, &key).await;
        // Any request that was in flight when the key was acquired has arrived by the time of the second response.
        for _ in 0..2 {
            let verified = next.verify().await;
            assert!(
                verified.is_ok(),
                "round {round}: the next lock was freed by the cleanup of a dropped attempt: {verified:?}"
            );
        }
        release(next).await;
    }
}

/// If the servers grant a key after the attempt was dropped, the key is released long before its lease expires.
async fn a_grant_after_cancellation_is_cleaned_up(fx: &AnyFixture) {
    let locker = client(fx).await;
    assert_late_grant_is_undone(fx, &locker, async |key| {
        let attempt = time::timeout(PARKED, locker.try_lock(key.as_str())).await;
        assert!(attempt.is_err(), "paused servers grant nothing; the attempt returned {attempt:?}");
    })
    .await;
}

/// If the servers grant a key after the attempt has timed out, the key is released long before its lease expires.
async fn a_grant_after_a_timeout_is_cleaned_up(fx: &AnyFixture) {
    let locker = client_with(fx, &long_ttl().with_request_timeout(TTL.get() / 2)).await;
    assert_late_grant_is_undone(fx, &locker, async |key| {
        let attempt =
            within("an attempt with a request timeout", SOON.get(), locker.try_lock(key.as_str())).await;
        let error = assert_fails("an attempt on paused servers", attempt, ErrorKind::Unavailable);
        assert!(error.is_transient(), "a retry may succeed, so the error must be transient: {error:?}");
    })
    .await;
}

async fn assert_late_grant_is_undone(fx: &AnyFixture, locker: &AnyLocker, give_up: impl AsyncFnOnce(&Key)) {
    let key = fresh_key();
    let other = client(fx).await;
    // This opens the connection on which the request below is sent.
    release(take(locker, &key).await).await;
    fx.pause().await.expect("the fixture pauses its servers");
    give_up(&key).await;
    fx.resume().await.expect("the fixture resumes its servers");
    // Once this completes, so have all earlier requests, unless the client has more than one connection.
    release(take(locker, &fresh_key()).await).await;
    assert_nothing_left(fx, &other, &key).await;
}

async fn assert_nothing_left(fx: &AnyFixture, other: &AnyLocker, key: &Key) {
    assert_no_traces(fx, key, SOON.get()).await;
    release(take_within(SOON.get(), other, key).await).await;
}
