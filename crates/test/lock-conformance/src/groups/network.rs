//! Network faults: the guarantees hold when a client's connections are slow, lose data, break or become unresponsive.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_core::{
    AnyLocker, ErrorKind, Evict, Options,
    backend::Effect,
    inspect::{Identity, Waiting},
};
use test_cluster::{
    Behaviour::{Delay, Pass, Stall, Swallow},
    Direction::{ToClient, ToServer},
    Proxy, Scaled, scaled,
    timing::TIMED_OUT,
};
use tokio::time;

use crate::{AnyFixture, link::Link, steps::*};

properties! {
    a_lost_response_leaves_nothing [Network],
    many_lost_responses_leave_nothing [Network],
    locking_works_after_idle_connections_are_dropped [Network],
    locks_and_waiters_survive_broken_connections [Network, Notified, Notifications],
    a_wait_does_not_hang_without_notifications [Network, Waiting],
    a_partitioned_waiter_does_not_block_the_next [Network, Waiting],
    a_gentle_eviction_waits_for_a_partitioned_holder [Network, Waiting, Holders],
    a_waiter_sends_nothing_until_it_is_notified [Network, Notified, Notifications],
    a_lock_costs_one_round_trip [Network],
    a_handoff_takes_few_round_trips [Network, Notifications, HandoffTrips],
    idle_connections_send_keepalives [Network],
    the_error_for_a_short_ttl_suggests_a_longer_one [Network],
}

/// Options with a short request timeout and a long TTL.
fn short_request_timeout() -> Options {
    long_ttl().with_request_timeout(scaled(Duration::from_secs(1)))
}

/// If a connection breaks before the response to an acquire or release arrives, the request is recovered or cleaned up.
/// It isn't reported as a lost lock.
async fn a_lost_response_leaves_nothing(fx: &AnyFixture) {
    let link = Link::of(fx);
    let other = client(fx).await;
    let locker = link.client(fx, &short_request_timeout()).await;
    for _ in 0..5 {
        let key = fresh_key();
        link.each(Proxy::drop_next_reply);
        match locker.try_lock(key.as_str()).await.optional() {
            Ok(guard) => {
                let guard = guard.expect("no other client uses the key");
                link.each(Proxy::drop_next_reply);
                if let Err(error) = guard.release().await {
                    assert_eq!(
                        error.kind(),
                        ErrorKind::Unavailable,
                        "a lost response is not a lost lock: {error:?}"
                    );
                }
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error:?}"),
        }
        assert_no_traces(fx, &key, 2 * SOON.get()).await;
        release(take_within(SOON.get(), &other, &key).await).await;
    }
}

/// If many concurrent attempts are granted but their responses are lost, all of them are cleaned up.
async fn many_lost_responses_leave_nothing(fx: &AnyFixture) {
    let link = Link::of(fx);
    let locker = link.client(fx, &short_request_timeout()).await;
    let keys: Vec<_> = (0..100).map(|_| fresh_key()).collect();
    link.each(|proxy| proxy.set(ToClient, Swallow));
    for attempt in join_all(keys.iter().map(|key| locker.try_lock(key.as_str()))).await {
        assert_fails("an attempt without a response", attempt, ErrorKind::Unavailable);
    }
    link.each(|proxy| proxy.set(ToClient, Pass));
    link.each(Proxy::reset_all);
    for key in &keys {
        assert_no_traces(fx, key, 2 * SOON.get()).await;
    }
}

/// A key can still be acquired after a firewall has silently dropped the idle connections.
async fn locking_works_after_idle_connections_are_dropped(fx: &AnyFixture) {
    let link = Link::of(fx);
    let locker = link.client(fx, &short_ttl()).await;
    drop(take_within(SOON.get(), &locker, &fresh_key()).await);
    // why: a connection counts as idle once it has been unused for one TTL
    time::sleep(TTL.get() + TTL.get() / 10).await;
    link.each(|proxy| _ = proxy.blackhole_responses());
    // Each attempt uses a new key, because one that times out may keep its key locked for a TTL. A pool may contain
    // more dead connections, so the lock is released in the background.
    drop(eventually("a lock", TTL.get(), || locker.try_lock(fresh_key())).await);
}

/// If the connections of a holder and a waiter break repeatedly, the lock stays held, and the waiter is still notified
/// of the release.
async fn locks_and_waiters_survive_broken_connections(fx: &AnyFixture) {
    let key = fresh_key();
    let link = Link::of(fx);
    let (holder, waiter) =
        (link.client(fx, &short_request_timeout()).await, link.client(fx, &short_request_timeout()).await);
    let guard = take(&holder, &key).await;
    let waiting = link.wait(&waiter, &key).await;
    for _ in 0..3 {
        link.each(Proxy::reset_all);
        eventually("the lock to be verified", 2 * SOON.get(), || guard.verify()).await;
        release(take_within(2 * SOON.get(), &waiter, &fresh_key()).await).await;
        assert!(guard.is_held(), "the lock must survive a broken connection: {:?}", guard.loss_reason());
        if waiting.is_finished() {
            panic!("the wait must survive a broken connection: {:?}", waiting.await);
        }
    }
    let (released, ()) = tokio::join!(guard.release(), async { link.each(Proxy::reset_all) });
    assert!(!matches!(released, Err(error) if error.kind() == ErrorKind::Lost), "the key must still be held");
    let next = within("the wait behind broken connections", 4 * SOON.get(), served(waiting)).await;
    // The waiter may have got the lock just before its connection broke.
    eventually("the waiter's lock to be verified", 2 * SOON.get(), || next.verify()).await;
    release(next).await;
}

/// If a waiter's connections permanently stop delivering notifications, it either polls or fails in time.
async fn a_wait_does_not_hang_without_notifications(fx: &AnyFixture) {
    let key = fresh_key();
    let link = Link::of(fx);
    let holder = client(fx).await;
    let waiter = link.client(fx, &short_ttl()).await;
    let guard = take(&holder, &key).await;
    let waiting = wait(&waiter, key.as_str());
    // why: a waiter that subscribes later finds the key free, which can't make the test fail
    time::sleep(TTL.get() / 4).await;
    link.each(|proxy| _ = proxy.blackhole_responses());
    release(guard).await;
    match within("a wait without notifications", HANG_TIMEOUT.get(), waiting).await.expect("no panic") {
        Ok(guard) => drop(guard),
        Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error:?}"),
    }
    release(take_within(2 * SOON.get(), &holder, &key).await).await;
}

/// To the servers, a partitioned waiter still appears to be subscribed. The next waiter gets the key long before the
/// partitioned waiter's lease expires.
async fn a_partitioned_waiter_does_not_block_the_next(fx: &AnyFixture) {
    let key = fresh_key();
    let link = Link::of(fx);
    let holder = client(fx).await;
    let next = client(fx).await;
    // On a backend whose first queue entry holds the key, it does so until its session expires.
    let first_entry_holds = holder.capabilities().waiting == Waiting::Fifo;
    let partitioned = link.client(fx, &if first_entry_holds { short_ttl() } else { long_ttl() }).await;
    let guard = take(&holder, &key).await;
    let partitioned_wait = wait(&partitioned, key.as_str());
    // why: a waiter that isn't queued by then blocks no other waiter, which can't make the test fail
    time::sleep(TTL.get() / 4).await;
    link.set(Stall);
    let waiting = wait(&next, key.as_str());
    release(guard).await;
    release(
        within("the wait behind a partitioned waiter", 2 * TTL.get() + GRACE.get(), served(waiting)).await,
    )
    .await;
    partitioned_wait.abort();
    link.set(Pass);
}

/// An evicted holder that can't be notified considers its lock held until the lease expires, so the next client has to
/// wait until then.
async fn a_gentle_eviction_waits_for_a_partitioned_holder(fx: &AnyFixture) {
    let key = fresh_key();
    let link = Link::of(fx);
    let next = client(fx).await;
    // A holder's TTL is only known if the holder has a name.
    let ttl = 3 * TTL.get();
    let guard = take(&link.client(fx, &options_with_ttl(ttl).with_name("billing")).await, &key).await;
    link.each(|proxy| proxy.set(ToClient, Stall));
    let holder = next.holder(key.as_str()).await.expect("the servers respond").expect("it is held");
    let evicted = next.evict(&holder, Evict::ToldFirst, Identity::here("ann")).await;
    assert!(evicted.expect("the servers respond") && guard.is_held(), "nothing reaches the holder");
    let successor = take_within(2 * ttl + GRACE.get(), &next, &key).await;
    assert!(!guard.is_held(), "another client holds {key:?}, so the evicted lock must be lost");
    successor.verify().await.expect("the successor's lock is still held");
    release(successor).await;
}

/// A waiter doesn't send anything until it is notified.
async fn a_waiter_sends_nothing_until_it_is_notified(fx: &AnyFixture) {
    let key = fresh_key();
    let link = Link::of(fx);
    let holder = client(fx).await;
    // A waiter may poll after a tenth of its TTL, which must not be mistaken for a notification.
    let waiter = link.client(fx, &very_long_ttl()).await;
    let guard = take(&holder, &key).await;
    let waiting = link.wait(&waiter, &key).await;
    release(guard).await;
    release(within("the handoff", SOON.get(), served(waiting)).await).await;
}

/// Acquiring a free key and releasing it take one round trip each.
async fn a_lock_costs_one_round_trip(fx: &AnyFixture) {
    const TRIP: Scaled = Scaled::from_millis(200);
    let link = Link::of(fx);
    let locker = link.client(fx, &long_ttl()).await;
    let key = fresh_key();
    release(take(&locker, &key).await).await;
    link.each(|proxy| proxy.set(ToServer, Delay(TRIP.get())));
    let mut fastest = [Duration::MAX; 2];
    // The minimum is used because a busy machine only slows some samples, whereas an extra round trip slows all of
    // them.
    for _ in 0..8 {
        let start = Instant::now();
        let guard = take(&locker, &key).await;
        let acquired = Instant::now();
        release(guard).await;
        fastest = [fastest[0].min(acquired - start), fastest[1].min(acquired.elapsed())];
    }
    // A register is read before it is written, and a secondary lock is acquired after the primary one.
    let has_two_steps = fx.is_register || fx.capabilities.secondary;
    let allowed: [u32; 2] = [if has_two_steps { 2 } else { 1 }, 1];
    assert!(
        fastest.iter().zip(allowed).all(|(time, trips)| *time < (trips + 1) * TRIP.get()),
        "{TIMED_OUT} a round trip takes {TRIP:?}, but an acquire and a release took {fastest:?}"
    );
}

/// Counts the round trips from the call to `release` until the next holder has its guard, between lockers and within
/// one.
async fn a_handoff_takes_few_round_trips(fx: &AnyFixture) {
    let link = Link::of(fx);
    let key = fresh_key();
    let (locker, other): (AnyLocker, AnyLocker) =
        (link.client(fx, &long_ttl()).await, link.client(fx, &long_ttl()).await);
    assert_handoff(&locker, &other, key.as_str()).await;
    assert_handoff(&other, &locker, key.as_str()).await;
    for (waiter, trips) in [&other, &locker].into_iter().zip(fx.handoff_trips.expect("the property needs it"))
    {
        // An unrelated request, such as a renewal, can use up a round trip. Nothing can save one, so one handoff is
        // proof.
        eventually(&format!("a handoff in {trips} round trips"), 4 * SOON.get(), || async {
            let guard = acquire(&locker, &key).await;
            let waiting = wait(waiter, key.as_str());
            // why: the waiter must have no request in flight, which nothing reports. This is not scaled, because a
            // waiter is only granted the key directly in the first two seconds.
            time::sleep(Duration::from_millis(800)).await;
            let is_served = link.completes_in_round_trips(trips, || waiting.is_finished());
            let (is_served, ()) = tokio::join!(biased; is_served, release(guard));
            release(served(waiting).await).await;
            if is_served { Ok(()) } else { Err("it needed more") }
        })
        .await;
    }
}

/// Idle connections send keepalives, because most firewalls drop a connection that is idle for four minutes or more.
async fn idle_connections_send_keepalives(fx: &AnyFixture) {
    if !cfg!(target_os = "linux") {
        return;
    }
    let link = Link::of(fx);
    let locker = link.client(fx, &short_ttl()).await;
    release(take(&locker, &fresh_key()).await).await;
    let sent = link.sent();
    eventually("keepalives on all connections, or other traffic", 4 * SOON.get(), || async {
        let ports = link.front.proxies().iter().map(|proxy| test_cluster::keepalives(proxy.port()));
        let probes = ports.collect::<anyhow::Result<Vec<_>>>().map_err(|error| error.to_string())?.concat();
        let are_due_soon =
            !probes.is_empty() && probes.iter().all(|due_in| *due_in <= Duration::from_secs(60));
        if are_due_soon || link.sent() > sent { Ok(()) } else { Err(format!("{probes:?}")) }
    })
    .await;
}

/// If the latency is too high for the minimum TTL, the error suggests a longer TTL.
async fn the_error_for_a_short_ttl_suggests_a_longer_one(fx: &AnyFixture) {
    let link = Link::of(fx);
    link.each(|proxy| proxy.set(ToClient, Delay(Duration::from_millis(100))));
    match fx.connect(&link.address, &Options::default().with_ttl(Options::MIN_TTL)).await {
        // If connecting doesn't send a request, the first acquire fails instead.
        Ok(locker) => _ = assert_fails("an attempt", locker.try_lock("a").await, ErrorKind::Unavailable),
        result => {
            let error = assert_rejected(result, ErrorKind::Unavailable, "a longer TTL");
            assert_eq!(error.effect(), Effect::None, "no acquire was sent: {error:?}");
        }
    }
}
