//! Hand-over: the next is told when the key is free.

use std::time::Duration;

use lock_core::{
    AnyLocker, Key, LockGuard,
    backend::{BootInstant, background_runtime},
};
use test_cluster::timing::TIMED_OUT;
use tokio::{task::JoinSet, time};

use crate::{AnyFixture, steps::*};

/// The quickest hand-over to each waiter must take no longer, and on a busy machine ten times what a free key costs
/// besides. It is far above a push. A waiter that looks now and then has just looked when the key becomes free, so its
/// hand-overs all take as long as its period.
const TYPICAL: Duration = Duration::from_millis(200);

properties! {
    a_release_wakes_the_waiter [Told],
    a_dropped_guard_wakes_the_waiter [Told],
    fifty_waiters_all_get_the_key [Waiting],
    waiters_outlive_an_outage_that_is_shorter_than_a_lease [Told, Servers, PausedServers],
}

/// After a release a waiter has the key by being told, not by looking now and then, nor at the end of a lease.
async fn a_release_wakes_the_waiter(fx: &AnyFixture) {
    hand_over(fx, async |guard| release(guard).await).await;
}

/// After the drop of a guard too.
async fn a_dropped_guard_wakes_the_waiter(fx: &AnyFixture) {
    hand_over(fx, async |guard| drop(guard)).await;
}

/// Fifty waiters for one key all get it, in turn.
async fn fifty_waiters_all_get_the_key(fx: &AnyFixture) {
    let (key, holder, other) = (fresh_key(), client(fx).await, client(fx).await);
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
    within("the waits of fifty", 4 * SOON.get(), waiters.join_all()).await;
    assert_eq!(traces(fx, &key).await, 0, "after the last release nothing may be left of {key:?}");
}

/// Ten who have waited for longer than a lease lasts all get the key, though the servers were away for a moment.
async fn waiters_outlive_an_outage_that_is_shorter_than_a_lease(fx: &AnyFixture) {
    let (key, holder) = (fresh_key(), client(fx).await);
    let guard = take(&holder, &key).await;
    let mut waiters = JoinSet::new();
    for _ in 0..10 {
        let (waiter, key) = (client_with(fx, &options_with_ttl(2 * TTL.get())).await, key.clone());
        waiters.spawn(async move { release(waiter.lock(key.as_str()).await.expect("the wait")).await });
    }
    // why: only by then may the last answer to a waiter be as old as a lease
    time::sleep(2 * TTL.get()).await;
    fx.pause().await.expect("the fixture pauses its servers");
    // why: longer than the request timeout, so that looks fail, and shorter than what is left of any lease
    time::sleep(TTL.get()).await;
    fx.resume().await.expect("the fixture resumes its servers");
    release(guard).await;
    within("the waits of ten", 4 * SOON.get(), waiters.join_all()).await;
}

async fn hand_over(fx: &AnyFixture, give_back: impl AsyncFn(LockGuard)) {
    let (key, one, other) = (fresh_key(), client(fx).await, client(fx).await);
    let mut guard = take(&one, &key).await;
    let (mut quickest, mut pairs) = ([Duration::MAX; 2], Vec::new());
    for round in 0..20 {
        let waiter = if round % 2 == 0 { &other } else { &one };
        let hold = async {
            time::sleep(Duration::from_millis(30)).await;
            let freed = BootInstant::now();
            give_back(guard).await;
            freed
        };
        let (freed, (next, got)) =
            within("a hand-over", SOON.get(), async { tokio::join!(hold, wait(waiter, &key)) }).await;
        quickest[round % 2] = quickest[round % 2].min(got.since(freed));
        guard = next;
        let begun = BootInstant::now();
        release(take(waiter, &fresh_key()).await).await;
        // A waiter is told by the background thread, which all properties of the process keep busy.
        background_runtime().expect("the background").spawn(async {}).await.expect("an empty task");
        pairs.push(BootInstant::now().since(begun));
    }
    release(guard).await;
    pairs.sort();
    let pair = pairs[pairs.len() / 2];
    assert!(
        quickest.iter().all(|time| *time < TYPICAL + 10 * pair),
        "{TIMED_OUT} a waiter must be told of a release; the handoffs to each took {quickest:?} or more, and a \
         free key {pair:?}"
    );
}

async fn wait(locker: &AnyLocker, key: &Key) -> (LockGuard, BootInstant) {
    let guard = locker.lock(key.as_str()).await.expect("the wait");
    (guard, BootInstant::now())
}
