//! Outages: a call that waits outlasts a passing failure, and doesn't flood the servers in the meantime.

use std::time::{Duration, Instant};

use futures_util::{
    FutureExt, TryFutureExt,
    future::{BoxFuture, join_all},
};
use lock_core::{ErrorKind, Result, Run};
use test_cluster::Proxy;
use tokio::{task::JoinSet, time};

use crate::{AnyFixture, link::Link, steps::*};

properties! {
    every_wait_outlasts_an_outage_at_its_start [Network, Waiting],
    a_lasting_outage_fails_a_wait [Network, Waiting, Slow],
    broken_connections_cause_no_busy_loop [Network, Waiting, Slow],
    half_open_connections_do_not_pile_up [Network, Slow],
}

/// Breaks all connections, and rejects new ones.
fn disconnect(link: &Link) {
    link.each(|proxy| proxy.reject_connections(true));
    link.each(Proxy::reset_all);
}

/// Every call that waits succeeds, although the servers are unreachable when it sends its first request.
async fn every_wait_outlasts_an_outage_at_its_start(fx: &AnyFixture) {
    let link = Link::of(fx);
    let locker = link.client(fx, &long_ttl().with_request_timeout(TTL.get() / 2)).await;
    let keys: Vec<_> = (0..10).map(|_| fresh_key()).collect();
    let key = |index: usize| keys[index].as_str();
    let (timeout, run) = (HANG_TIMEOUT.get(), Run::named("first"));
    let mut waits: Vec<(&str, BoxFuture<'_, Result<bool>>)> = vec![
        ("lock", locker.lock(key(0)).map_ok(|_| true).boxed()),
        ("lock_timeout", locker.lock_timeout(keys[1].to_string(), timeout).map_ok(|_| true).boxed()),
        ("lock_all", locker.lock_all([keys[2].to_string(), keys[3].to_string()]).map_ok(|_| true).boxed()),
        ("lead", locker.lead(key(4), |_| async { true }).boxed()),
    ];
    if locker.capabilities().shared {
        let timed = locker.lock_shared_timeout(key(5), timeout);
        waits.push(("lock_shared_timeout", timed.map_ok(|_| true).boxed()));
        waits.push(("lock_shared", locker.lock_shared(key(6)).map_ok(|_| true).boxed()));
    }
    if locker.capabilities().runs {
        let timed = locker.once_timeout(key(7), &run, timeout);
        waits.push(("once_timeout", timed.map_ok(|_| true).boxed()));
        waits.push(("once", locker.once(key(8), &run).map_ok(|_| true).boxed()));
    }
    let (names, waits): (Vec<_>, Vec<_>) = waits.into_iter().unzip();
    disconnect(&link);
    let outage = async {
        // The waits have started before these attempts, so their first requests have failed too.
        for _ in 0..2 {
            assert_fails("an attempt in an outage", locker.try_lock(key(9)).await, ErrorKind::Unavailable);
        }
        link.each(|proxy| proxy.reject_connections(false));
    };
    let (results, ()) = tokio::join!(soon("the waits", join_all(waits)), outage);
    for (name, result) in names.into_iter().zip(results) {
        assert!(matches!(result, Ok(true)), "{name} must outlast the outage; it returned {result:?}");
    }
}

/// A wait that never reaches the servers fails, and doesn't report the key as held.
async fn a_lasting_outage_fails_a_wait(fx: &AnyFixture) {
    let link = Link::of(fx);
    let locker = link.client(fx, &short_ttl()).await;
    let key = fresh_key();
    disconnect(&link);
    let waits =
        async { tokio::join!(locker.lock(key.as_str()), locker.lock_timeout(key.as_str(), TTL.get())) };
    let (untimed, timed) = soon("waits in an outage", waits).await;
    assert_fails("a wait without a timeout", untimed, ErrorKind::Unavailable);
    assert_fails("a wait with a timeout", timed, ErrorKind::Unavailable);
}

/// A holder and its waiters back off if their connections keep being reset or rejected.
async fn broken_connections_cause_no_busy_loop(fx: &AnyFixture) {
    const PHASE: Duration = Duration::from_secs(2);
    /// The limits for each server and second. A busy loop exceeds them many times over.
    const MAX_CONNECTIONS: u64 = 50;
    const MAX_REQUESTS: u64 = 250;

    let link = Link::of(fx);
    let holder = client(fx).await;
    let locker = link.client(fx, &long_ttl().with_renew_every(PHASE / 2)).await;
    let (key, semaphore) = (fresh_key(), fresh_key());
    let _guards = (take(&holder, &key).await, take(&locker, &fresh_key()).await);
    let _permit = holder.permits(semaphore.as_str(), 1).acquire().await.expect("the permit is free");
    let mut waits = JoinSet::new();
    let permits = locker.permits(semaphore.as_str(), 1);
    waits.spawn(async move { permits.acquire().await.map(drop) });
    if locker.capabilities().shared {
        let (locker, key) = (locker.clone(), key.clone());
        waits.spawn(async move { locker.lock_shared(key.as_str()).await.map(drop) });
    }
    waits.spawn(async move { locker.lock(key.as_str()).await.map(drop) });
    // why: lets the waiters subscribe; too short a time can hide a bug, but not invent one
    time::sleep(TTL.get() / 4).await;

    let proxies = link.front.proxies();
    let connections = || proxies.iter().map(Proxy::connection_attempts).sum::<u64>();
    for (fault, is_rejecting) in [("reset", false), ("rejected", true)] {
        let (start, before) = (Instant::now(), (connections(), link.requests()));
        link.each(|proxy| proxy.reject_connections(is_rejecting));
        while start.elapsed() < PHASE {
            link.each(Proxy::reset_all);
            time::sleep(Duration::from_millis(5)).await; // why: the lifetime of a connection
        }
        let (opened, sent) = (connections() - before.0, link.requests() - before.1);
        let server_seconds = proxies.len() as u64 * start.elapsed().as_secs();
        assert!(
            opened <= MAX_CONNECTIONS * server_seconds && sent <= MAX_REQUESTS * server_seconds,
            "a client whose connections were {fault} opened {opened} and sent {sent} requests in {:?}",
            start.elapsed()
        );
    }
    link.each(|proxy| proxy.reject_connections(false));
    let ended = waits.try_join_next();
    assert!(ended.is_none(), "the waits must outlast the faults, but one returned {ended:?}");
}

/// A client closes the connections that it has replaced, and still replaces the next one.
async fn half_open_connections_do_not_pile_up(fx: &AnyFixture) {
    const MAX_PER_CLIENT: usize = 6;

    let link = Link::of(fx);
    let locker = link.client(fx, &long_ttl().with_request_timeout(TTL.get() / 4)).await;
    let attempt = async || locker.try_lock(fresh_key().as_str()).await.optional().map(drop);
    // A secondary lock has its own client, which may use the same server.
    let max_connections = if locker.capabilities().secondary { 2 * MAX_PER_CLIENT } else { MAX_PER_CLIENT };
    for _ in 0..max_connections + 2 {
        link.each(|proxy| _ = proxy.blackhole_responses());
        // The first attempt times out, and the second opens a new connection.
        let _ = (attempt().await, attempt().await);
    }
    crate::eventually("a working connection, and few others", HANG_TIMEOUT.get(), || async {
        attempt().await?;
        let open = link.front.proxies().iter().map(Proxy::open_connections).max();
        anyhow::ensure!(open <= Some(max_connections), "a server has {open:?} connections");
        Ok(())
    })
    .await;
}
