//! Crash: a process that dies or sleeps holds a key no longer than its lease.

use std::{pin::pin, time::Duration};

use futures_util::FutureExt;
use rustix::process::Signal;
use test_cluster::{Behaviour::Stall, scaled};
use tokio::time;

use crate::{AnyFixture, agent::Agent, link::Link, steps::*};

properties! {
    a_killed_holder_is_succeeded [Processes],
    a_stopped_holder_sees_its_loss_at_its_first_question [Servers, Processes],
    a_killed_waiter_does_not_block_the_next [Processes, Waiting],
    a_holder_without_a_runtime_is_succeeded [Servers],
    a_waiter_polled_no_more_blocks_nobody [Waiting, Servers],
    a_waiter_polled_once_does_not_block_its_locker [Told, Servers, Reservations],
    a_waiter_follows_a_holder_with_a_shorter_lease [Told, Servers, Network, Slow],
}

/// The key of a holder that was killed can be taken within 2 s of the end of its lease.
async fn a_killed_holder_is_succeeded(fx: &AnyFixture) {
    let (key, successor) = (fresh_key(), client(fx).await);
    let mut holder = Agent::start(fx, TTL.get()).await;
    let token = holder.take(&key).await;
    assert_held(&successor, &key).await;
    holder.signal(Signal::KILL);
    let guard =
        within("the wait for the key of a killed holder", TTL.get() + GRACE.get(), acquire(&successor, &key))
            .await;
    assert!(guard.fencing_token() > token, "tokens must grow: {token}, then {guard:?}");
    release(guard).await;
}

/// A process that was stopped past the end of its lease, while another took the key, does not believe in it again.
async fn a_stopped_holder_sees_its_loss_at_its_first_question(fx: &AnyFixture) {
    let (key, rival) = (fresh_key(), client(fx).await);
    let mut holder = Agent::start(fx, TTL.get()).await;
    let token = holder.take(&key).await;
    assert!(holder.is_held().await, "a fresh hold is held");
    holder.signal(Signal::STOP);
    let guard = take_within(TTL.get() + GRACE.get(), &rival, &key).await;
    assert!(guard.fencing_token() > token, "tokens must grow: {token}, then {guard:?}");
    holder.signal(Signal::CONT);
    assert!(
        !holder.is_held().await,
        "a rival holds {key:?}, so the stopped holder must see its loss at once"
    );
    assert_eq!(holder.release().await, Err("Lost".to_owned()), "a release after loss must fail as Lost");
    guard.verify().await.expect("the rival's hold stands after the stale release");
    release(guard).await;
}

/// A waiter that was killed while it waited does not keep the key from the next for longer than a lease.
async fn a_killed_waiter_does_not_block_the_next(fx: &AnyFixture) {
    let (key, holder, next) = (fresh_key(), client(fx).await, client(fx).await);
    let guard = take(&holder, &key).await;
    let mut waiter = Agent::start(fx, TTL.get()).await;
    waiter.begin_to_wait(&key).await;
    time::sleep(scaled(Duration::from_millis(200))).await;
    waiter.signal(Signal::KILL);
    release(guard).await;
    release(within("the wait behind a killed waiter", TTL.get() + GRACE.get(), acquire(&next, &key)).await)
        .await;
}

/// The key of a holder whose runtime has ended, so that nothing renews it, can be taken within 2 s of its lease.
async fn a_holder_without_a_runtime_is_succeeded(fx: &AnyFixture) {
    let (key, successor) = (fresh_key(), client(fx).await);
    let orphan = orphan(fx, &brief(), &key);
    assert_held(&successor, &key).await;
    let guard =
        within("the wait for the key of a dead holder", TTL.get() + GRACE.get(), acquire(&successor, &key))
            .await;
    assert!(!orphan.is_held(), "{key:?} is another's, so the dead holder must not believe in it");
    within("the drop of a guard without a runtime", SOON.get(), async { drop(orphan) }).await;
    guard.verify().await.expect("the successor's hold stands");
    release(guard).await;
}

/// A waiter whose future is only stored keeps the key from others for a few leases at most, and has lost but its turn.
async fn a_waiter_polled_no_more_blocks_nobody(fx: &AnyFixture) {
    let (key, holder, next) = (fresh_key(), client(fx).await, client(fx).await);
    // The waiter knows where the key is, so it is not stored in the middle of its first try.
    let (pinned, stored) = (fx.pin(&key).await, client_with(fx, &brief()).await);
    release(take(&stored, &key).await).await;
    let guard = take_within(SOON.get(), &holder, &key).await;
    let mut waiting = pin!(stored.lock(key.as_str()));
    let waited = time::timeout(TTL.get() / 4, waiting.as_mut()).await;
    drop(pinned);
    assert!(waited.is_err(), "{key:?} is held all the time; the wait gave {waited:?}");
    release(guard).await;
    let bound = 4 * TTL.get() + GRACE.get();
    release(within("the wait behind a future that is stored", bound, acquire(&next, &key)).await).await;
    release(within("the stored future, polled after all", bound, waiting).await.expect("the wait")).await;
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
    let mut stored = pin!(locker.lock(key.as_str()));
    assert!(stored.as_mut().now_or_never().is_none(), "{key:?} is held");
    // why: the request must reach the server while the key is held, which nothing reports
    time::sleep(GRACE.get() / 8).await;
    let waiting = wait(&locker, key.as_str());
    release(guard).await;
    let next = within("the wait behind a stored future", SOON.get(), served(waiting)).await;
    let early = time::timeout(GRACE.get() / 8, stored.as_mut()).await;
    assert!(early.is_err(), "{key:?} is held, but the stored future returned {early:?}");
    release(next).await;
    release(within("the stored future", SOON.get(), stored).await.expect("the wait")).await;
}

/// A waiter joins the queue behind a holder with a long TTL. The key then passes to a client with a short TTL, which
/// loses its network.
async fn a_waiter_follows_a_holder_with_a_shorter_lease(fx: &AnyFixture) {
    let key = fresh_key();
    let link = Link::of(fx);
    let guard = take(&client_with(fx, &quiet()).await, &key).await;
    let mut waiters = Vec::new();
    for locker in [link.client(fx, &brief()).await, client_with(fx, &quiet()).await] {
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
