//! Slow servers: with the default options, a client works with servers that take a second for each response.
//!
//! The latencies and the TTL are not scaled, because the guarantee is about these values.

use std::time::Duration;

use futures_util::future::join_all;
use lock_core::{AnyLocker, Options, Result};
use test_cluster::{Behaviour::Delay, Direction::ToClient, timing::TIMED_OUT};
use tokio::time;

use crate::{AnyFixture, groups::blocked_runtime::BlockedRuntime, link::Link, steps::*};

properties! {
    a_client_connects_acquires_holds_and_releases [Network, Slow],
    a_waiter_gets_the_key [Network, Waiting, Slow],
    a_permit_is_acquired [Network, Slow],
    followers_find_the_leader [Network, Holders, Slow],
    late_responses_to_renewals_count [Network, Slow],
}

const LATENCY: Duration = Duration::from_secs(1);

/// The default TTL, and a little more.
const LONGER_THAN_A_LEASE: Duration = Duration::from_secs(12);

/// Unwraps the result of `step`. A failure counts as a timeout, because a busy machine adds to the latency.
fn succeeded<T>(step: &str, result: Result<T>) -> T {
    result.unwrap_or_else(|error| panic!("{TIMED_OUT} {step} must succeed on a slow server: {error:?}"))
}

/// Connects with the default options, and then delays all responses.
async fn slowed_client(fx: &AnyFixture, link: &Link) -> AnyLocker {
    let locker = link.client(fx, &Options::default()).await;
    link.each(|proxy| proxy.set(ToClient, Delay(LATENCY)));
    locker
}

/// Each step succeeds at the first attempt, even if it needs several requests.
async fn a_client_connects_acquires_holds_and_releases(fx: &AnyFixture) {
    let link = Link::of(fx);
    link.each(|proxy| proxy.set(ToClient, Delay(LATENCY)));
    let locker = succeeded("connecting", fx.connect(&link.address, &Options::default()).await);
    let guard = succeeded("an acquire", locker.try_lock(fresh_key().as_str()).await.optional())
        .expect("the key is free");
    assert_held_for(std::slice::from_ref(&guard), LONGER_THAN_A_LEASE).await;
    succeeded("a release", guard.release().await);
}

/// A waiter gets a key that is released while it waits.
async fn a_waiter_gets_the_key(fx: &AnyFixture) {
    let key = fresh_key();
    let link = Link::of(fx);
    let guard = take(&client(fx).await, &key).await;
    let locker = slowed_client(fx, &link).await;
    let waiter = wait(&locker, key.as_str());
    assert_held_for(std::slice::from_ref(&guard), 6 * LATENCY).await;
    release(guard).await;
    succeeded("a release", served(waiter).await.release().await);
}

/// Finding a permit and locking it are separate requests.
async fn a_permit_is_acquired(fx: &AnyFixture) {
    let link = Link::of(fx);
    let permits = slowed_client(fx, &link).await.permits(fresh_key().as_str(), 2);
    let permit =
        succeeded("an acquire", permits.try_acquire().await.optional()).expect("the permits are free");
    succeeded("a release", permit.release().await);
}

/// Many watches of one locker all report the holder, even if each call is cancelled before a response can arrive.
async fn followers_find_the_leader(fx: &AnyFixture) {
    let key = fresh_key();
    let link = Link::of(fx);
    let guard = take(&client_with(fx, &long_ttl().with_name("web-1")).await, &key).await;
    let follower = slowed_client(fx, &link).await;
    let follow = |_| async {
        let mut watch = follower.watch_holder(key.as_str());
        loop {
            if let Ok(holder) = time::timeout(LATENCY / 4, watch.changed()).await {
                return succeeded("a watch", holder).map(|holder| holder.fencing_token);
            }
        }
    };
    let tokens = within("30 followers", 40 * LATENCY, join_all((0..30).map(follow))).await;
    assert_eq!(tokens, [Some(guard.fencing_token()); 30]);
}

/// A lock stays held although every response arrives after the request timeout. That includes a locker's first
/// renewal, and doesn't depend on the application's runtime.
async fn late_responses_to_renewals_count(fx: &AnyFixture) {
    let link = Link::of(fx);
    let mut runtime = BlockedRuntime::new();
    let guard = runtime.run(async { take(&link.client(fx, &Options::default()).await, &fresh_key()).await });
    link.each(|proxy| proxy.set(ToClient, Delay(2 * LATENCY)));
    assert_held_for(&[guard], LONGER_THAN_A_LEASE + 6 * LATENCY).await;
}
