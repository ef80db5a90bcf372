//! Handoffs: the next waiter is notified when the key is released.

use std::time::Duration;

use lock_core::{
    AnyLocker, Key, LockGuard,
    backend::{BootInstant, background_runtime},
};
use test_cluster::timing::TIMED_OUT;
use tokio::{task::JoinSet, time};

use crate::{AnyFixture, steps::*};

/// The limit for the fastest handoff to each waiter. To allow for a busy machine, the time of ten uncontended
/// lock/unlock cycles is added. A notification takes far less. A waiter that polls has just polled when the key is
/// released, so all of its handoffs take a whole polling interval.
const MAX_HANDOFF: Duration = Duration::from_millis(200);

properties! {
    a_release_wakes_the_waiter [Notified],
    a_dropped_guard_wakes_the_waiter [Notified],
    fifty_waiters_all_get_the_key [Waiting],
    waiters_outlive_an_outage_that_is_shorter_than_a_lease [Notified, Servers, PausedServers],
}

/// After a release, a waiter gets the key through a notification, and not by polling or when the lease expires.
async fn a_release_wakes_the_waiter(fx: &AnyFixture) {
    assert_fast_handoffs(fx, async |guard| release(guard).await).await;
}

/// The same holds if the guard is dropped.
async fn a_dropped_guard_wakes_the_waiter(fx: &AnyFixture) {
    assert_fast_handoffs(fx, async |guard| drop(guard)).await;
}

/// Fifty waiters for one key all get it, in turn.
async fn fifty_waiters_all_get_the_key(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let guard = take(&holder, &key).await;
    let mut waiters = JoinSet::new();
    for _ in 0..25 {
        for locker in [&holder, &other] {
            let (locker, key) = (locker.clone(), key.clone());
            waiters.spawn(async move { release(locker.lock(key.as_str()).await.expect("the wait")).await });
        }
    }
    time::sleep(Duration::from_millis(100)).await;
    release(guard).await;
    within("fifty waiters", 4 * SOON.get(), waiters.join_all()).await;
    assert_eq!(traces(fx, &key).await, 0, "after the last release nothing may be left of {key:?}");
}

/// Ten waiters that have waited for longer than the TTL all get the key, despite a short outage.
async fn waiters_outlive_an_outage_that_is_shorter_than_a_lease(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let guard = take(&holder, &key).await;
    let mut waiters = JoinSet::new();
    for _ in 0..10 {
        let waiter = client_with(fx, &options_with_ttl(2 * TTL.get())).await;
        let key = key.clone();
        waiters.spawn(async move { release(waiter.lock(key.as_str()).await.expect("the wait")).await });
    }
    // why: only after this time can a waiter's last response be a whole TTL old
    time::sleep(2 * TTL.get()).await;
    fx.pause().await.expect("the fixture pauses its servers");
    // why: longer than the request timeout, so that polls fail, and shorter than what is left of any lease
    time::sleep(TTL.get()).await;
    fx.resume().await.expect("the fixture resumes its servers");
    release(guard).await;
    within("ten waiters", 4 * SOON.get(), waiters.join_all()).await;
}

async fn assert_fast_handoffs(fx: &AnyFixture, unlock: impl AsyncFn(LockGuard)) {
    let key = fresh_key();
    let locker = client(fx).await;
    let other = client(fx).await;
    let mut guard = take(&locker, &key).await;
    let mut fastest = [Duration::MAX; 2];
    let mut cycles = Vec::new();
    for round in 0..20 {
        let waiter = if round % 2 == 0 { &other } else { &locker };
        let hold = async {
            time::sleep(Duration::from_millis(30)).await;
            let released_at = BootInstant::now();
            unlock(guard).await;
            released_at
        };
        let (released_at, (next, acquired_at)) =
            within("a handoff", SOON.get(), async { tokio::join!(hold, wait(waiter, &key)) }).await;
        fastest[round % 2] = fastest[round % 2].min(acquired_at.since(released_at));
        guard = next;
        let start = BootInstant::now();
        release(take(waiter, &fresh_key()).await).await;
        // Notifications pass through the background thread, which all properties of the process keep busy.
        background_runtime().expect("the background runtime").spawn(async {}).await.expect("an empty task");
        cycles.push(BootInstant::now().since(start));
    }
    release(guard).await;
    cycles.sort();
    let cycle = cycles[cycles.len() / 2];
    assert!(
        fastest.iter().all(|time| *time < MAX_HANDOFF + 10 * cycle),
        "{TIMED_OUT} a waiter must be notified of a release; the handoffs to each took {fastest:?} or more, and a \
         lock/unlock cycle took {cycle:?}"
    );
}

async fn wait(locker: &AnyLocker, key: &Key) -> (LockGuard, BootInstant) {
    let guard = locker.lock(key.as_str()).await.expect("the wait");
    (guard, BootInstant::now())
}
