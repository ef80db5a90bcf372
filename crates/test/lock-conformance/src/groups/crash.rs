//! Crashes: a process that dies or is paused only keeps a key until its lease expires.

use std::{pin::pin, time::Duration};

use futures_util::FutureExt;
use rustix::process::Signal;
use test_cluster::{Behaviour::Stall, scaled};
use tokio::time;

use crate::{AnyFixture, agent::Agent, link::Link, steps::*};

properties! {
    the_lock_of_a_killed_holder_expires [Processes],
    a_stopped_holder_sees_its_loss_on_the_first_check [Servers, Processes],
    a_killed_waiter_does_not_block_the_next [Processes, Waiting],
    a_lock_expires_after_its_runtime_shuts_down [Servers],
    an_unpolled_waiter_does_not_block_other_clients [Waiting, Servers],
    a_waiter_polled_once_does_not_block_its_locker [Notified, Servers, Reservations],
    a_waiter_follows_a_holder_with_a_shorter_lease [Notified, Servers, Network, Slow],
}

/// The key of a killed holder can be acquired within 2 s after its lease expires.
async fn the_lock_of_a_killed_holder_expires(fx: &AnyFixture) {
    let key = fresh_key();
    let successor = client(fx).await;
    let mut holder = Agent::start(fx, TTL.get()).await;
    let token = holder.take(&key).await;
    assert_held(&successor, &key).await;
    holder.signal(Signal::KILL);
    let guard =
        within("the wait for the key of a killed holder", TTL.get() + GRACE.get(), acquire(&successor, &key))
            .await;
    assert!(guard.fencing_token() > token, "tokens must increase: {token}, then {guard:?}");
    release(guard).await;
}

/// A process that was stopped until another client acquired its key considers the lock lost as soon as it resumes.
async fn a_stopped_holder_sees_its_loss_on_the_first_check(fx: &AnyFixture) {
    let key = fresh_key();
    let contender = client(fx).await;
    let mut holder = Agent::start(fx, TTL.get()).await;
    let token = holder.take(&key).await;
    assert!(holder.is_held().await, "a new lock must be held");
    holder.signal(Signal::STOP);
    let guard = take_within(TTL.get() + GRACE.get(), &contender, &key).await;
    assert!(guard.fencing_token() > token, "tokens must increase: {token}, then {guard:?}");
    holder.signal(Signal::CONT);
    assert!(
        !holder.is_held().await,
        "another client holds {key:?}, so the resumed holder must see its loss immediately"
    );
    assert_eq!(holder.release().await, Err("Lost".to_owned()), "a release after loss must fail as Lost");
    guard.verify().await.expect("the contender's lock survives the stale release");
    release(guard).await;
}

/// A killed waiter delays the next waiter by at most one TTL.
async fn a_killed_waiter_does_not_block_the_next(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let next = client(fx).await;
    let guard = take(&holder, &key).await;
    let mut waiter = Agent::start(fx, TTL.get()).await;
    waiter.start_waiting(&key).await;
    time::sleep(scaled(Duration::from_millis(200))).await;
    waiter.signal(Signal::KILL);
    release(guard).await;
    release(within("the wait behind a killed waiter", TTL.get() + GRACE.get(), acquire(&next, &key)).await)
        .await;
}

/// If a holder's runtime shuts down, renewals stop, and the key can be acquired within 2 s after the lease expires.
async fn a_lock_expires_after_its_runtime_shuts_down(fx: &AnyFixture) {
    let key = fresh_key();
    let successor = client(fx).await;
    let orphan = orphan(fx, &short_ttl(), &key);
    assert_held(&successor, &key).await;
    let guard =
        within("the wait for the key of a dead holder", TTL.get() + GRACE.get(), acquire(&successor, &key))
            .await;
    assert!(!orphan.is_held(), "another client holds {key:?}, so the old lock must be lost");
    within("the drop of a guard without a runtime", SOON.get(), async { drop(orphan) }).await;
    guard.verify().await.expect("the successor's lock is still held");
    release(guard).await;
}

/// A waiter that is no longer polled blocks other clients for at most a few TTLs, and only loses its turn.
async fn an_unpolled_waiter_does_not_block_other_clients(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let next = client(fx).await;
    // The waiter learns which servers have the key, so that polling doesn't stop in the middle of its first attempt.
    let pinned = fx.pin(&key).await;
    let locker = client_with(fx, &short_ttl()).await;
    release(take(&locker, &key).await).await;
    let guard = take_within(SOON.get(), &holder, &key).await;
    let mut waiting = pin!(locker.lock(key.as_str()));
    let waited = time::timeout(TTL.get() / 4, waiting.as_mut()).await;
    drop(pinned);
    assert!(waited.is_err(), "{key:?} is held all the time; the wait returned {waited:?}");
    release(guard).await;
    let timeout = 4 * TTL.get() + GRACE.get();
    release(within("the wait behind an unpolled future", timeout, acquire(&next, &key)).await).await;
    release(within("the future that is polled again", timeout, waiting).await.expect("the wait")).await;
}

/// The first request of a `lock` future runs on the caller's task. If that future is never polled again, a release can
/// still choose its claim as the next holder.
async fn a_waiter_polled_once_does_not_block_its_locker(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let locker = client(fx).await;
    // This subscribes the locker to notifications.
    assert_handoff(&holder, &locker, key.as_str()).await;
    let guard = take(&holder, &key).await;
    let mut unpolled = pin!(locker.lock(key.as_str()));
    assert!(unpolled.as_mut().now_or_never().is_none(), "{key:?} is held");
    // why: the request must reach the server while the key is held, which nothing reports
    time::sleep(GRACE.get() / 8).await;
    let waiting = wait(&locker, key.as_str());
    release(guard).await;
    let next = within("the wait behind an unpolled future", SOON.get(), served(waiting)).await;
    let early = time::timeout(GRACE.get() / 8, unpolled.as_mut()).await;
    assert!(early.is_err(), "{key:?} is held, but the unpolled future returned {early:?}");
    release(next).await;
    release(within("the unpolled future", SOON.get(), unpolled).await.expect("the wait")).await;
}

/// A waiter joins the queue behind a holder with a long TTL. The key then passes to a client with a short TTL, which
/// loses its network.
async fn a_waiter_follows_a_holder_with_a_shorter_lease(fx: &AnyFixture) {
    let key = fresh_key();
    let link = Link::of(fx);
    let guard = take(&client_with(fx, &very_long_ttl()).await, &key).await;
    let mut waiters = Vec::new();
    for locker in [link.client(fx, &short_ttl()).await, client_with(fx, &very_long_ttl()).await] {
        waiters.push(wait(&locker, key.as_str()));
        // why: not every backend shows its waiters; the wrong order can hide a bug, but not invent one
        time::sleep(GRACE.get() / 4).await;
    }
    release(guard).await;
    // why: as above, for the first waiter to acquire the key
    time::sleep(GRACE.get() / 4).await;
    link.set(Stall);
    let last = served(waiters.remove(1));
    release(within("the wait for a short lease", TTL.get() + 2 * SOON.get(), last).await).await;
    waiters[0].abort();
}
