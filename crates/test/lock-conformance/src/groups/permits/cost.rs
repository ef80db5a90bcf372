//! The number of requests that it takes to pass a permit from one locker to another.

use std::time::{Duration, Instant};

use futures_util::future::{join_all, select_all};
use lock_core::{Permit, Result, inspect::TokenOrder};
use tokio::{task::JoinHandle, time};

use super::{release, spy::Spy, take_all};
use crate::{
    AnyFixture,
    link::Link,
    steps::{SOON, client_with, fresh_key, very_long_ttl, within},
};

/// The lockers that take turns with one permit. Another locker holds all other permits.
const LOCKERS: usize = 3;

const HANDOFFS: u64 = 12;

/// With 4 permits, a handoff takes at most 8 requests on Redis and PostgreSQL, and 15 on etcd and ZooKeeper.
pub(super) async fn a_handoff_takes_few_requests_with_4_permits(fx: &AnyFixture) {
    count_requests(fx, 4).await;
}

/// The same limits apply with 64 permits.
pub(super) async fn a_handoff_takes_few_requests_with_64_permits(fx: &AnyFixture) {
    count_requests(fx, 64).await;
}

/// The same limits apply with 1,000 permits.
pub(super) async fn a_handoff_takes_few_requests_with_1000_permits(fx: &AnyFixture) {
    count_requests(fx, 1_000).await;
}

/// Counts everything that the lockers send while a holder releases, a waiter gets the permit, and the former holder
/// joins the queue again.
async fn count_requests(fx: &AnyFixture, count: usize) {
    let name = fresh_key();
    let link = Link::of(fx);
    let filler = client_with(fx, &very_long_ttl()).await;
    let mut held: Vec<Permit> = take_all(&filler, &name, count).await;
    let mut lockers: Vec<Spy> = Vec::new();
    let mut waiters: Vec<JoinHandle<Result<Permit>>> = Vec::new();
    for _ in 0..LOCKERS {
        let spy = Spy::new(link.client(fx, &very_long_ttl()).await);
        waiters.push(spy.enqueue(&name, count).await);
        lockers.push(spy);
    }

    // Each locker has one turn before the counting starts, because its first turn also opens connections.
    let mut holder: Option<Spy> = None;
    let mut permit: Permit = held.pop().expect("there are permits");
    let mut before: u64 = 0;
    let mut start = Instant::now();
    for turn in 0..=LOCKERS as u64 + HANDOFFS {
        release(permit).await;
        let (waited, index, _) = within("a handoff", 2 * SOON.get(), select_all(&mut waiters)).await;
        permit = waited.expect("no panic").expect("the waiter gets a permit");
        drop(waiters.remove(index));
        if let Some(former) = holder.replace(lockers.remove(index)) {
            waiters.push(former.enqueue(&name, count).await);
            lockers.push(former);
        }
        // why: lets the new holder leave the queue; a later request is counted with the next handoff
        time::sleep(Duration::from_millis(10)).await;
        if turn == LOCKERS as u64 {
            (start, before) = (Instant::now(), link.requests());
        }
    }
    let requests: u64 = link.requests() - before;
    let elapsed: Duration = start.elapsed();

    // A slow machine adds the requests that depend on time: each waiter may poll once per second, and each locker
    // renews its lease or session.
    let renewal_interval: Duration = very_long_ttl().check().expect("valid options").ttl() / 3;
    let polls: u64 = waiters.len() as u64 * (elapsed.as_secs() + 1);
    let renewals: u64 = LOCKERS as u64 * (elapsed.as_secs() / renewal_interval.as_secs() + 1);
    let uses_sessions = filler.capabilities().tokens == TokenOrder::Cluster;
    let limit: u64 = if uses_sessions { 15 } else { 8 };
    let summary = format!(
        "{}, {count} permits: {:.1} requests per handoff ({requests} in {elapsed:.1?})",
        fx.name,
        requests as f64 / HANDOFFS as f64
    );
    println!("{summary}");
    assert!(requests >= 2 * HANDOFFS, "the proxy must see each release and each acquire; {summary}");
    assert!(
        requests <= limit * HANDOFFS + polls + renewals,
        "the limit is {limit}, plus {polls} polls and {renewals} renewals in total; {summary}"
    );
    waiters.iter().for_each(JoinHandle::abort);
    release(permit).await;
    join_all(held.into_iter().map(release)).await;
}
