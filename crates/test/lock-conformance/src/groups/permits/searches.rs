//! The search for a free permit, when many callers of one locker need one, or a caller stops halfway.

use std::{pin::Pin, time::Duration};

use futures_util::{FutureExt, future::join_all};
use lock_core::{ErrorKind, Permit, Result};
use tokio::task::coop::unconstrained;

use super::{release, spy::Spy, take, take_all, take_within};
use crate::{
    AnyFixture,
    steps::{SOON, assert_fails, client, dropped_after, fresh_key, within},
};

/// The searches that a burst of callers starts before the first response.
const FIRST_SEARCHES: usize = 5;

/// Polls `call` once.
fn started<F: Future>(call: F) -> Pin<Box<F>> {
    let mut call = Box::pin(call);
    assert!(unconstrained(&mut call).now_or_never().is_none(), "the call must wait for a response");
    call
}

fn assert_refused(results: Vec<Result<Permit>>) {
    for result in results {
        assert_fails("a call while all permits are held", result, ErrorKind::Busy);
    }
}

/// Refusing two thousand concurrent calls, with and without a timeout, takes six searches.
pub(super) async fn concurrent_callers_share_their_searches(fx: &AnyFixture) {
    let name = fresh_key();
    let held = take(&client(fx).await, &name, 1).await;
    let spy = Spy::new(client(fx).await);
    let permits = spy.permits(&name, 1);
    let pause = spy.pause_responses().await;
    let calls = || [permits.try_acquire().boxed(), permits.acquire_timeout(Duration::from_nanos(1)).boxed()];
    let calls: Vec<_> = (0..1_000).flat_map(|_| calls()).map(started).collect();
    drop(pause);
    assert_refused(join_all(calls).await);
    assert_eq!(spy.responses(), FIRST_SEARCHES + 1, "one search must answer all queued callers");
    release(held).await;
}

/// A call after a release gets the permit, although searches from before the release are still in flight.
pub(super) async fn an_earlier_search_does_not_refuse_a_later_caller(fx: &AnyFixture) {
    let name = fresh_key();
    let held = take(&client(fx).await, &name, 1).await;
    let spy = Spy::new(client(fx).await);
    let permits = spy.permits(&name, 1);
    let pause = spy.pause_responses().await;
    let later = async {
        spy.wait_for_responses(FIRST_SEARCHES).await;
        release(held).await;
        let call = started(permits.try_acquire());
        drop(pause);
        call.await
    };
    let (earlier, later) = tokio::join!(join_all((0..FIRST_SEARCHES).map(|_| permits.try_acquire())), later);
    assert_refused(earlier);
    release(later.expect("the permit was free before the call")).await;
}

/// Forty concurrent callers of one locker get all of forty permits, and more of them search as permits are found.
pub(super) async fn a_burst_of_callers_gets_free_permits_concurrently(fx: &AnyFixture) {
    let spy = Spy::new(client(fx).await);
    let permits = spy.permits(&fresh_key(), 40);
    let pause = spy.pause_responses().await;
    let calls: Vec<_> = (0..40).map(|_| started(permits.try_acquire())).collect();
    drop(pause);
    let results = join_all(calls).await.into_iter();
    let held = results.map(|result| result.expect("every caller fits"));
    join_all(held.map(release)).await;
    let most = spy.most_in_flight();
    assert!(most > FIRST_SEARCHES, "at most {most} requests were in flight");
}

/// Calls that are no longer polled neither delay the searches of others nor keep a permit, and can continue later.
pub(super) async fn an_unpolled_search_blocks_no_permit(fx: &AnyFixture) {
    let name = fresh_key();
    let spy = Spy::new(client(fx).await);
    let permits = spy.permits(&name, 2);
    let pause = spy.pause_responses().await;
    let unpolled = [started(permits.try_acquire()), started(permits.try_acquire())];
    drop(pause);
    // The second call has found and locked a permit.
    spy.wait_for_responses(2).await;
    let other = within("an attempt", SOON.get(), permits.try_acquire()).await;
    let other = other.expect("one permit is free");
    release(take_within(SOON.get(), &client(fx).await, &name, 2).await).await;
    release(other).await;
    let [_, second] = unpolled;
    release(second.await.expect("both permits are free")).await;
}

/// At whichever poll concurrent calls are dropped, all permits are available to other clients once `close` returns.
pub(super) async fn a_dropped_search_reserves_no_permit(fx: &AnyFixture) {
    let other = client(fx).await;
    for polls in 1.. {
        let name = fresh_key();
        let locker = client(fx).await;
        // Opens the connections, so that the first poll already sends a request.
        join_all(take_all(&locker, &name, 2).await.into_iter().map(release)).await;
        let permits = locker.permits(name.as_str(), 2);
        let calls = async { tokio::join!(permits.acquire(), permits.try_acquire()) };
        let has_completed = dropped_after(polls, calls).await.is_some();
        within("close", SOON.get(), locker.close()).await;
        join_all([take(&other, &name, 2).await, take(&other, &name, 2).await].map(release)).await;
        if has_completed {
            break;
        }
    }
}
