//! Network: one client's connections delay, lose, break and fall silent, and nothing of what is promised does.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_core::{AnyLocker, ErrorKind, Evict, Identity, Key, LockGuard, Options, Waiting, backend::Effect};
use test_cluster::{
    Behaviour::{Delay, Pass, Stall, Swallow},
    Direction::{ToClient, ToServer},
    Proxy, Scaled, scaled,
    timing::TIMED_OUT,
};
use tokio::time;

use crate::{AnyFixture, link::Link, steps::*};

properties! {
    a_lost_reply_leaves_nothing [Network],
    replies_lost_together_leave_nothing [Network],
    forgotten_connections_cost_no_lock [Network],
    broken_connections_cost_no_lock [Network, Told, Notices],
    a_wait_outlasts_silent_notices [Network, Waiting],
    a_waiter_cut_off_blocks_nobody [Network, Waiting],
    an_evicted_holder_cut_off_has_its_time [Network, Waiting, Holders],
    a_waiter_is_silent_until_told [Network, Told, Notices],
    a_lock_costs_one_round_trip [Network],
    a_handoff_takes_few_round_trips [Network, Notices, HandoffTrips],
    connections_at_rest_are_probed [Network],
    a_short_ttl_is_blamed_itself [Network],
}

/// Requests that are not answered fail soon, and leases last.
fn impatient() -> Options {
    patient().with_request_timeout(scaled(Duration::from_secs(1)))
}

/// An acquire or a release whose reply is lost with the connection is found again, or undone; neither is called a loss.
async fn a_lost_reply_leaves_nothing(fx: &AnyFixture) {
    let (link, other) = (Link::of(fx), client(fx).await);
    let locker = link.client(fx, &impatient()).await;
    for _ in 0..5 {
        let key = fresh_key();
        link.each(Proxy::drop_next_reply);
        match locker.try_lock(key.as_str()).await {
            Ok(guard) => {
                let guard = guard.expect("nobody else wants the key");
                link.each(Proxy::drop_next_reply);
                if let Err(error) = guard.release().await {
                    assert_eq!(error.kind(), ErrorKind::Unavailable, "a lost reply is no loss: {error:?}");
                }
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error:?}"),
        }
        assert_no_traces(fx, &key, 2 * SOON.get()).await;
        release(take_within(SOON.get(), &other, &key).await).await;
    }
}

/// Many tries are granted at once, and nobody hears of it: all of them are undone.
async fn replies_lost_together_leave_nothing(fx: &AnyFixture) {
    let link = Link::of(fx);
    let locker = link.client(fx, &impatient()).await;
    let keys: Vec<_> = (0..100).map(|_| fresh_key()).collect();
    link.each(|proxy| proxy.set(ToClient, Swallow));
    for tried in join_all(keys.iter().map(|key| locker.try_lock(key.as_str()))).await {
        assert_fails("a try without an answer", tried, ErrorKind::Unavailable);
    }
    link.each(|proxy| proxy.set(ToClient, Pass));
    link.each(Proxy::reset_all);
    for key in &keys {
        assert_no_traces(fx, key, 2 * SOON.get()).await;
    }
}

/// A firewall forgets connections over which nothing goes, and tells nobody. The next try succeeds all the same.
async fn forgotten_connections_cost_no_lock(fx: &AnyFixture) {
    let link = Link::of(fx);
    let locker = link.client(fx, &brief()).await;
    drop(take_within(SOON.get(), &locker, &fresh_key()).await);
    // why: a connection is at rest when nothing went over it for as long as a lease lasts
    time::sleep(TTL.get() + TTL.get() / 10).await;
    link.each(|proxy| _ = proxy.blackhole_responses());
    // A pool may have more of them, so the lock is given back in the background.
    drop(take_within(TTL.get(), &locker, &fresh_key()).await);
}

/// However often the connections of a holder and a waiter break, the hold stands, and the waiter is told of its end.
async fn broken_connections_cost_no_lock(fx: &AnyFixture) {
    let (key, link) = (fresh_key(), Link::of(fx));
    let (holder, waiter) = (link.client(fx, &impatient()).await, link.client(fx, &impatient()).await);
    let guard = take(&holder, &key).await;
    // A wait whose first request breaks fails.
    let waiting = link.wait(&waiter, &key).await;
    for _ in 0..3 {
        link.each(Proxy::reset_all);
        eventually("a verified hold", 2 * SOON.get(), || guard.verify()).await;
        release(take_within(2 * SOON.get(), &waiter, &fresh_key()).await).await;
        assert!(guard.is_held(), "a broken connection is no loss: {:?}", guard.loss_reason());
        if waiting.is_finished() {
            panic!("a broken connection ends no wait: {:?}", waiting.await);
        }
    }
    let (released, ()) = tokio::join!(guard.release(), async { link.each(Proxy::reset_all) });
    assert!(!matches!(released, Err(error) if error.kind() == ErrorKind::Lost), "the key was held until now");
    release(within("the wait behind broken connections", 4 * SOON.get(), served(waiting)).await).await;
}

/// When everything that a waiter would be told by falls silent for good, it looks by itself, or fails in time.
async fn a_wait_outlasts_silent_notices(fx: &AnyFixture) {
    let (key, link, holder) = (fresh_key(), Link::of(fx), client(fx).await);
    let waiter = link.client(fx, &brief()).await;
    let guard = take(&holder, &key).await;
    let waiting = wait(&waiter, key.as_str());
    // why: a waiter that does not listen by then finds a free key, which is only easier
    time::sleep(TTL.get() / 4).await;
    link.each(|proxy| _ = proxy.blackhole_responses());
    release(guard).await;
    match within("a wait without notices", HANG_TIMEOUT.get(), waiting).await.expect("no panic") {
        Ok(guard) => drop(guard),
        Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error:?}"),
    }
    release(take_within(2 * SOON.get(), &holder, &key).await).await;
}

/// To the servers, a waiter that was cut off listens still. The next has the key long before that one's lease ends.
async fn a_waiter_cut_off_blocks_nobody(fx: &AnyFixture) {
    let (key, link, holder, next) = (fresh_key(), Link::of(fx), client(fx).await, client(fx).await);
    // Where the first in the queue holds the key, it does so until its session ends.
    let is_first_holder = holder.capabilities().waiting == Waiting::Fifo;
    let cut_off = link.client(fx, &if is_first_holder { brief() } else { patient() }).await;
    let guard = take(&holder, &key).await;
    let lost = wait(&cut_off, key.as_str());
    // why: a waiter that has no place by then blocks nobody, which is only easier
    time::sleep(TTL.get() / 4).await;
    link.set(Stall);
    let waiting = wait(&next, key.as_str());
    release(guard).await;
    release(
        within("the wait behind one that was cut off", 2 * TTL.get() + GRACE.get(), served(waiting)).await,
    )
    .await;
    lost.abort();
    link.set(Pass);
}

/// An evicted holder that cannot be told believes in its lock until its lease is over, and the next waits for that.
async fn an_evicted_holder_cut_off_has_its_time(fx: &AnyFixture) {
    let (key, link, next) = (fresh_key(), Link::of(fx), client(fx).await);
    // Only of a holder with a name is it known how long its lease is.
    let ttl = 3 * TTL.get();
    let guard = take(&link.client(fx, &options_with_ttl(ttl).with_name("billing")).await, &key).await;
    link.each(|proxy| proxy.set(ToClient, Stall));
    let holder = next.holder(key.as_str()).await.expect("the servers answer").expect("it is held");
    let evicted = next.evict(&holder, Evict::ToldFirst, Identity::here("ann")).await;
    assert!(evicted.expect("the servers answer") && guard.is_held(), "nothing reaches the holder");
    let successor = take_within(2 * ttl + GRACE.get(), &next, &key).await;
    assert!(!guard.is_held(), "a rival has {key:?}, so the evicted must not believe in it");
    successor.verify().await.expect("the successor's hold stands");
    release(successor).await;
}

/// Whoever waits sends nothing until it is told.
async fn a_waiter_is_silent_until_told(fx: &AnyFixture) {
    let (key, link, holder) = (fresh_key(), Link::of(fx), client(fx).await);
    // A waiter may look after a tenth of its TTL, which must not pass for a notice.
    let waiter = link.client(fx, &quiet()).await;
    let guard = take(&holder, &key).await;
    let waiting = link.wait(&waiter, &key).await;
    release(guard).await;
    release(within("the hand-over", SOON.get(), served(waiting)).await).await;
}

/// A free key is had, and given back, as soon as the first answer can be there.
async fn a_lock_costs_one_round_trip(fx: &AnyFixture) {
    const TRIP: Scaled = Scaled::from_millis(200);
    let link = Link::of(fx);
    let (locker, key) = (link.client(fx, &patient()).await, fresh_key());
    release(take(&locker, &key).await).await;
    link.each(|proxy| proxy.set(ToServer, Delay(TRIP.get())));
    let mut least = [Duration::MAX; 2];
    // A busy machine adds to most of them, and a further round trip to each.
    for _ in 0..8 {
        let begun = Instant::now();
        let guard = take(&locker, &key).await;
        let acquired = Instant::now();
        release(guard).await;
        least = [least[0].min(acquired - begun), least[1].min(acquired.elapsed())];
    }
    // A register is read before it is written.
    let allowed: [u32; 2] = [if fx.is_register { 2 } else { 1 }, 1];
    assert!(
        least.iter().zip(allowed).all(|(time, trips)| *time < (trips + 1) * TRIP.get()),
        "{TIMED_OUT} round trips take {TRIP:?}, a lock and a release {least:?}"
    );
}

/// From the call of `release` to the next holder's guard, between two lockers and within one.
async fn a_handoff_takes_few_round_trips(fx: &AnyFixture) {
    // Not scaled, because a waiter is only granted the key directly in the first two seconds.
    const TRIP: Duration = Duration::from_millis(100);
    let (link, key): (Link, Key) = (Link::of(fx), fresh_key());
    let (one, other): (AnyLocker, AnyLocker) =
        (link.client(fx, &patient()).await, link.client(fx, &patient()).await);
    assert_handoff(&one, &other, key.as_str()).await;
    assert_handoff(&other, &one, key.as_str()).await;
    link.each(|proxy| proxy.set(ToServer, Delay(TRIP)));
    for (waiter, trips) in [&other, &one].into_iter().zip(fx.handoff_trips.expect("the property needs it")) {
        // A busy machine can make a handoff slower, but never faster, so one fast handoff is proof.
        eventually(&format!("a handoff in {trips} round trips of {TRIP:?}"), 4 * SOON.get(), || async {
            let guard: LockGuard = acquire(&one, &key).await;
            let waiting: Waiter = wait(waiter, key.as_str());
            // why: the waiter must have no request in flight, which nothing reports
            time::sleep(8 * TRIP).await;
            let released: Instant = Instant::now();
            let next = async { (served(waiting).await, released.elapsed()) };
            let ((), (next, took)): ((), (LockGuard, Duration)) = tokio::join!(release(guard), next);
            release(next).await;
            if took < (trips + 1) * TRIP { Ok(()) } else { Err(format!("it took {took:?}")) }
        })
        .await;
    }
}

/// Most firewalls forget a connection after four minutes or more without a word.
async fn connections_at_rest_are_probed(fx: &AnyFixture) {
    if !cfg!(target_os = "linux") {
        return;
    }
    let link = Link::of(fx);
    let locker = link.client(fx, &brief()).await;
    release(take(&locker, &fresh_key()).await).await;
    let sent = link.sent();
    eventually("probes over all connections, or words", 4 * SOON.get(), || async {
        let ports = link.front.proxies().iter().map(|proxy| test_cluster::keepalives(proxy.port()));
        let probes = ports.collect::<anyhow::Result<Vec<_>>>().map_err(|error| error.to_string())?.concat();
        let are_soon = !probes.is_empty() && probes.iter().all(|soon| *soon <= Duration::from_secs(60));
        if are_soon || link.sent() > sent { Ok(()) } else { Err(format!("{probes:?}")) }
    })
    .await;
}

/// Servers on the next continent cannot be reached within the shortest TTL, and the error says what to change.
async fn a_short_ttl_is_blamed_itself(fx: &AnyFixture) {
    let link = Link::of(fx);
    link.each(|proxy| proxy.set(ToClient, Delay(Duration::from_millis(100))));
    match fx.connect(&link.address, &Options::default().with_ttl(Options::MIN_TTL)).await {
        // Where connecting takes no request, the first lock tells.
        Ok(locker) => _ = assert_fails("a try", locker.try_lock("a").await, ErrorKind::Unavailable),
        refused => {
            let error = assert_rejected(refused, ErrorKind::Unavailable, "a longer TTL");
            assert_eq!(error.effect(), Effect::None, "nobody was asked for a lock: {error:?}");
        }
    }
}
