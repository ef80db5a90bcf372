//! Waiting for a permit while the servers fail or are slow.

use std::time::Duration;

use lock_core::{OptionalExt, Options};
use test_cluster::{Behaviour::Delay, Direction::ToClient, Proxy, timing::TIMED_OUT};
use tokio::time;

use super::{granted, release, spy::Spy, take};
use crate::{
    AnyFixture,
    link::Link,
    steps::{HANG_TIMEOUT, client, fresh_key, long_ttl, within},
};

/// Both kinds of wait retry their first search, but `try_acquire` makes one attempt.
pub(super) async fn a_wait_for_a_permit_retries_its_first_search(fx: &AnyFixture) {
    let spy = Spy::new(client(fx).await);
    let permits = spy.permits(&fresh_key(), 1);
    spy.fail_next(1);
    permits.try_acquire().await.optional().expect_err("an attempt is not retried");
    spy.fail_next(2);
    release(permits.acquire().await.expect("the failures have passed")).await;
    spy.fail_next(2);
    let waited = permits.acquire_timeout(HANG_TIMEOUT.get()).await.optional();
    release(waited.expect("the failures have passed").expect("the permit is free")).await;
}

/// A queued waiter outlasts connections that keep ending without spinning, and then many failures to lock its permit.
pub(super) async fn a_queued_waiter_outlasts_failures(fx: &AnyFixture) {
    let name = fresh_key();
    let link = Link::of(fx);
    let held = take(&client(fx).await, &name, 1).await;
    let spy = Spy::new(link.client(fx, &long_ttl()).await);
    let waiter = spy.enqueue(&name, 1).await;
    let connections = || link.front.proxies().iter().map(Proxy::connections).sum::<u64>();
    let before = connections();
    link.each(|proxy| proxy.reject_connections(true));
    link.each(Proxy::reset_all);
    time::sleep(Duration::from_secs(2)).await; // why: the length of the outage
    link.each(|proxy| proxy.reject_connections(false));
    let attempts = connections() - before;
    assert!(attempts <= 200, "the waiter must back off, but opened {attempts} connections");
    spy.fail_next(8);
    release(held).await;
    let waited = within("a wait through failures", HANG_TIMEOUT.get(), waiter).await;
    release(waited.expect("no panic").expect("the failures have passed")).await;
}

/// A waiter whose responses take a second gets a released permit, although a fast client keeps trying to take it.
pub(super) async fn a_slow_waiter_keeps_its_turn(fx: &AnyFixture) {
    const LATENCY: Duration = Duration::from_millis(1_100);
    let name = fresh_key();
    let link = Link::of(fx);
    let fast = client(fx).await;
    let held = take(&fast, &name, 1).await;
    let spy = Spy::new(link.client(fx, &Options::default()).await);
    link.each(|proxy| proxy.set(ToClient, Delay(LATENCY)));
    let waiter = spy.enqueue(&name, 1).await;
    time::sleep(4 * LATENCY).await; // why: lets the waiter poll, which shows it how slow the responses are
    release(held).await;
    let compete = async {
        while fast
            .permits(name.as_str(), 1)
            .try_acquire()
            .await
            .optional()
            .expect("the servers respond")
            .is_none()
        {
            time::sleep(Duration::from_millis(20)).await; // why: limits the load
        }
    };
    tokio::select! {
        permit = granted(waiter) => release(permit).await,
        () = compete => panic!("{TIMED_OUT} the waiter was overtaken"),
    }
}
