//! What a permit queue guarantees beyond waiting for every permit.

use std::sync::Arc;

use futures_util::future::join_all;
use lock_core::{
    AnyLocker, OptionalExt, Permit, Permits, Result,
    inspect::{HolderPage, LockHolder},
};
use test_cluster::Behaviour::{Pass, Stall};
use tokio::{
    sync::Barrier,
    task::{JoinHandle, JoinSet},
};

use super::{POLL_DELAY, granted, release, spy::Spy, take_all, take_within};
use crate::{
    AnyFixture,
    groups::holders::current_holder,
    link::Link,
    steps::{SOON, client, client_with, eventually, fresh_key, long_ttl, very_long_ttl},
};

/// Four callers that keep acquiring and releasing one of four permits never find them all held.
pub(super) async fn n_callers_always_fit_into_n_permits(fx: &AnyFixture) {
    let name = fresh_key();
    let lockers: [AnyLocker; 3] = [client(fx).await, client(fx).await, client(fx).await];
    let mut callers: JoinSet<()> = JoinSet::new();
    // Two of the callers share a locker.
    for index in [0, 0, 1, 2] {
        let permits = lockers[index].permits(name.as_str(), 4);
        callers.spawn(async move {
            for round in 0..15 {
                let attempt: Option<Permit> =
                    permits.try_acquire().await.optional().expect("the servers respond");
                let Some(permit) = attempt else {
                    panic!("round {round}: four callers must fit into four permits")
                };
                release(permit).await;
            }
        });
    }
    callers.join_all().await;
}

/// While the first waiter is unresponsive and its lease has not expired, other clients get all permits but one.
pub(super) async fn a_frozen_waiter_delays_at_most_one_permit(fx: &AnyFixture) {
    let name = fresh_key();
    let link = Link::of(fx);
    let holder = client(fx).await;
    let held: Vec<Permit> = take_all(&holder, &name, 4).await;
    let frozen = link.client(fx, &long_ttl()).await;
    let waiter: JoinHandle<Result<Permit>> = Spy::new(frozen).enqueue(&name, 4).await;
    link.set(Stall);
    join_all(held.into_iter().map(release)).await;
    let others: Vec<Permit> =
        join_all((0..3).map(|_| take_within(SOON.get() + POLL_DELAY, &holder, &name, 4))).await;
    // The waiter has at most lost its position.
    link.set(Pass);
    release(granted(waiter).await).await;
    join_all(others.into_iter().map(release)).await;
}

/// A waiter whose permit is taken by another caller of its locker gets the next one, long before a TTL has passed.
pub(super) async fn an_overtaken_waiter_gets_another_permit(fx: &AnyFixture) {
    const COUNT: usize = 32;
    let name = fresh_key();
    let held: Vec<Permit> = take_all(&client(fx).await, &name, COUNT).await;
    let spy = Spy::new(client_with(fx, &very_long_ttl()).await);
    let first = spy.enqueue(&name, COUNT).await;
    // The first waiter keeps the queue open, so the others can get offers while they are still joining it.
    let barrier = Arc::new(Barrier::new(2));
    spy.delay_next_attempt(Arc::clone(&barrier));
    join_all(held.into_iter().map(release)).await;
    let before = spy.responses();
    spy.overtake_next(COUNT - 1);
    let wait = |permits: Permits<_>| tokio::spawn(async move { permits.acquire().await });
    let others: Vec<_> = (1..COUNT).map(|_| wait(spy.permits(&name, COUNT))).collect();
    spy.wait_for_responses(before + COUNT - 1).await;
    barrier.wait().await;
    let permits: Vec<Permit> = join_all(others.into_iter().chain([first]).map(granted)).await;
    join_all(permits.into_iter().map(release)).await;
}

/// When four permits become free, four waiters are offered one without having to wait for each other.
pub(super) async fn free_permits_reach_a_backlog_concurrently(fx: &AnyFixture) {
    let name = fresh_key();
    let holder = client(fx).await;
    let held: Vec<Permit> = take_all(&holder, &name, 4).await;
    // No waiter can lock its permit until all four have an offer.
    let barrier: Arc<Barrier> = Arc::new(Barrier::new(4));
    let mut waiters: Vec<JoinHandle<Result<Permit>>> = Vec::new();
    for _ in 0..4 {
        let spy = Spy::new(client(fx).await);
        waiters.push(spy.enqueue(&name, 4).await);
        spy.delay_next_attempt(Arc::clone(&barrier));
    }
    join_all(held.into_iter().map(release)).await;
    let permits: Vec<Permit> = join_all(waiters.into_iter().map(granted)).await;
    join_all(permits.into_iter().map(release)).await;
}

/// Both `holder` and a listing count the lockers in the queue of a semaphore as waiters of each of its permits.
pub(super) async fn the_waiters_of_a_permit_include_the_queue(fx: &AnyFixture) {
    let name = fresh_key();
    let holder = client(fx).await;
    let held: Vec<Permit> = take_all(&holder, &name, 2).await;
    assert_eq!(current_holder(&holder, held[0].key()).await.waiting, Some(0), "the queue is empty");
    let mut waiters: Vec<JoinHandle<Result<Permit>>> = Vec::new();
    for _ in 0..3 {
        waiters.push(Spy::new(client(fx).await).enqueue(&name, 2).await);
    }
    eventually("three waiters for each permit", SOON.get() + POLL_DELAY, || async {
        let mut holders: Vec<LockHolder> = vec![current_holder(&holder, held[0].key()).await];
        let mut after: Option<String> = None;
        loop {
            let page: HolderPage = holder
                .holders_with_prefix(name.as_str(), after.as_deref())
                .await
                .expect("the servers respond");
            holders.extend(page.holders);
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        holders.retain(|listed| held.iter().any(|permit| *permit.key() == listed.key));
        let is_counted = holders.len() > held.len() && holders.iter().all(|permit| permit.waiting == Some(3));
        if is_counted { Ok(()) } else { Err(format!("{holders:?}")) }
    })
    .await;
    waiters.iter().for_each(JoinHandle::abort);
    join_all(held.into_iter().map(release)).await;
}
