//! Overload: a long backlog costs the same per waiter as a short one, and no number of callers costs a holder its lock.

use std::{
    future::poll_fn,
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use lock_core::{LockGuard, Permit, Result};
use test_cluster::{scaled, timing::TIMED_OUT};
use tokio::{
    task::{JoinSet, unconstrained},
    time,
};

use crate::{AnyFixture, steps::*};

properties! {
    a_backlog_of_writers_stays_idle [Waiting, Exclusive, Slow],
    a_backlog_for_a_permit_stays_idle [Waiting, Exclusive, Slow],
    a_backlog_of_readers_stays_in_the_process [Waiting, Shared, Exclusive, Slow],
    a_flood_of_attempts_costs_no_lock [Servers, Exclusive, Slow],
}

const BACKLOG: usize = 5_000;

/// Serving the first waiters doesn't wake the others, even if the application has stalled.
async fn a_backlog_of_writers_stays_idle(fx: &AnyFixture) {
    let (locker, key) = (client(fx).await, fresh_key());
    // A migration redirects every waiter.
    let pin = fx.pin(&key).await;
    let woken = serve_backlog(fx, Some(pin), take(&locker, &key).await, || locker.lock(key.as_str())).await;
    assert!(woken < BACKLOG / 2, "{woken} of {BACKLOG} waiters were woken to serve a few");
}

/// The same holds for a semaphore.
async fn a_backlog_for_a_permit_stays_idle(fx: &AnyFixture) {
    let permits = client(fx).await.permits(fresh_key().as_str(), 1);
    let acquire = || async { permits.acquire().await.map(Permit::into_guard) };
    let woken = serve_backlog(fx, None, acquire().await.expect("the permit is free"), acquire).await;
    assert!(woken < BACKLOG / 2, "{woken} of {BACKLOG} waiters were woken to serve a few");
}

/// Readers may all be woken together, but they don't all queue on the servers either.
async fn a_backlog_of_readers_stays_in_the_process(fx: &AnyFixture) {
    let (locker, key) = (client(fx).await, fresh_key());
    serve_backlog(fx, None, take(&locker, &key).await, || locker.lock_shared(&key)).await;
}

/// Queues a backlog behind `guard`, and serves a few waiters after a stall. Then checks that most of the others are
/// still in the process, and cancels them. Returns how many waiters were woken to serve those few.
async fn serve_backlog<F>(
    fx: &AnyFixture,
    pin: Option<Box<dyn Send>>,
    guard: LockGuard,
    acquire: impl Fn() -> F,
) -> usize
where
    F: Future<Output = Result<LockGuard>>,
{
    let key = guard.key().clone();
    let polls: Vec<AtomicUsize> = (0..BACKLOG).map(|_| AtomicUsize::new(0)).collect();
    let polled = || polls.iter().filter(|count| count.load(Relaxed) > 0).count();
    let mut waiters = FuturesUnordered::new();
    for count in &polls {
        // A waiter that ran out of tokio's budget would be polled again, which looks like a wakeup.
        let waiter = unconstrained(acquire());
        waiters.push(async move {
            let mut waiter = pin!(waiter);
            poll_fn(|context| {
                count.fetch_add(1, Relaxed);
                waiter.as_mut().poll(context)
            })
            .await
        });
    }
    while polled() < BACKLOG {
        let early = time::timeout(Duration::from_millis(500), waiters.next()).await;
        assert!(early.is_err(), "{key:?} is held, but a waiter returned {early:?}");
    }

    polls.iter().for_each(|count| count.store(0, Relaxed));
    release(guard).await;
    // why: this is the stall, which is long enough for the first waiters to miss their turn
    time::sleep(Duration::from_millis(1200)).await;
    for _ in 0..10 {
        let served = soon("the next waiter", waiters.next()).await.expect("waiters are left");
        drop(served.expect("no waiter fails"));
    }
    drop(pin);
    let queued = traces(fx, &key).await;
    assert!(queued < BACKLOG / 10, "{BACKLOG} waiters of one locker have {queued} traces on the servers");
    drop(waiters);
    assert_no_traces(fx, &key, HANG_TIMEOUT.get()).await;
    polled()
}

/// A lock stays held while its locker has far more concurrent `try_lock` calls than the servers can handle.
async fn a_flood_of_attempts_costs_no_lock(fx: &AnyFixture) {
    let ttl = scaled(Duration::from_secs(5));
    let locker = client_with(fx, &options_with_ttl(ttl)).await;
    let guard = take(&locker, &fresh_key()).await;
    let busy = take(&client(fx).await, &fresh_key()).await;
    let end = Instant::now() + ttl;
    let mut callers = JoinSet::new();
    for _ in 0..4 * BACKLOG {
        let (locker, key) = (locker.clone(), busy.key().clone());
        callers.spawn(async move {
            while Instant::now() < end {
                match locker.try_lock(key.as_str()).await.optional() {
                    Ok(guard) => assert!(guard.is_none(), "{key:?} is held by another client"),
                    Err(error) => {
                        assert!(error.is_transient(), "overload passes, but this doesn't: {error:?}")
                    }
                }
            }
        });
    }
    callers.join_all().await;
    assert!(guard.is_held(), "{TIMED_OUT} the flood delayed a renewal: {:?}", guard.loss_reason());
    drop(busy);
    drop(guard);
    locker.close().await;
}
