//! Detached locks: a lock passes to another client without ever being free, and to only one client for each `detach`.

use std::{
    pin::{Pin, pin},
    time::Duration,
};

use futures_util::future::{join, join_all};
use lock_core::{
    AnyLocker, Backoff,
    ErrorKind::{Busy, Closed, InvalidInput, Lost, Unsupported},
    Evict, Key, LockGuard, Traced,
    inspect::{Identity, LockHolder},
};
use test_cluster::{Proxy, Scaled, proxy::DelayedRequest};
use tokio::time;

use super::{
    cancellation::MANY_POLLS,
    delayed::{MANY_CHUNKS, SETTLE},
};
use crate::{AnyFixture, link::Link, steps::*};

const TICKET: &str = "secret-job";

/// No property waits this long.
const LONG: Scaled = Scaled::from_secs(30);

const SHORTEST: Duration = Duration::from_secs(1);

properties! {
    a_refused_detach_releases_the_lock,
    a_detached_lock_outlives_its_locker [Detach, Servers],
    one_of_several_deliveries_resumes_it [Detach],
    only_its_ticket_resumes_it [Detach],
    a_waiter_gets_the_key_when_it_expires [Detach],
    waiters_keep_their_order [Detach, Fifo, Holders],
    a_crashed_worker_holds_it_for_its_own_ttl [Detach, Servers],
    it_can_be_listed_and_broken [Detach, Servers],
    a_lost_lock_cannot_be_detached [Detach, Servers],
    permits_wrappers_and_the_blocking_api_work [Detach],
    a_call_dropped_at_any_poll_leaves_it_detached_or_free [Detach],
    a_detach_outlasts_a_lost_reply_and_an_outage [Detach, Network],
    a_detach_after_its_cleanup_has_no_effect [Detach, Network],
    a_resume_that_is_cancelled_after_its_request_is_rolled_back [Detach, Network],
    a_resume_outlasts_a_lost_reply [Detach, Network],
    a_resume_after_its_cleanup_has_no_effect [Detach, Network],
    a_resume_after_the_next_detach_has_no_effect [Detach, Network],
}

async fn detach(guard: LockGuard) {
    guard.detach(TICKET, LONG.get()).await.expect("a held lock can be detached");
}

async fn resume(locker: &AnyLocker, key: &Key) -> LockGuard {
    locker.resume(key, TICKET).await.expect("the lock must still be detached")
}

async fn holder(locker: &AnyLocker, key: &Key) -> LockHolder {
    locker.holder(key.as_str()).await.expect("the servers respond").expect("the key is held")
}

/// A `detach` that is invalid or unsupported has freed the key when it returns.
async fn a_refused_detach_releases_the_lock(fx: &AnyFixture) {
    let (key, locker) = (fresh_key(), client(fx).await);
    let mut refusals = vec![
        (" \n", SHORTEST, InvalidInput),
        (TICKET, SHORTEST / 2, InvalidInput),
        (TICKET, Duration::MAX, InvalidInput),
    ];
    if !fx.capabilities.detach {
        refusals.push((TICKET, LONG.get(), Unsupported));
        assert_fails("resume", locker.resume(&key, TICKET).await, Unsupported);
    }
    for (ticket, time, kind) in refusals {
        assert_rejected(take(&locker, &key).await.detach(ticket, time).await, kind, key.as_str());
    }
    if fx.capabilities.shared {
        let reader = locker.try_lock_shared(key.as_str()).await.expect("the key is free");
        assert_fails("detaching a reader", reader.detach(TICKET, LONG.get()).await, Unsupported);
    }
    release(take(&locker, &key).await).await;
}

/// Neither `close`, nor the TTL, nor the maximum hold time of its locker ends a detached lock.
async fn a_detached_lock_outlives_its_locker(fx: &AnyFixture) {
    let (key, worker) = (fresh_key(), client(fx).await);
    let producer = client_with(fx, &short_ttl().with_max_hold(TTL.get())).await;
    let guard = take(&producer, &key).await;
    let token = guard.fencing_token();
    producer.close().await;
    detach(guard).await;
    assert_fails("resume after close", producer.resume(&key, TICKET).await, Closed);
    let wait = worker.lock_timeout(key.as_str(), 2 * TTL.get()).await.optional();
    assert!(matches!(wait, Ok(None)), "the key must stay locked: {wait:?}");
    let guard = resume(&worker, &key).await;
    assert!(guard.fencing_token() > token, "tokens must increase: {token}, then {guard:?}");
    release(guard).await;
}

/// If several workers get the same ticket, one resumes the lock, and the others are told to retry.
async fn one_of_several_deliveries_resumes_it(fx: &AnyFixture) {
    let key = fresh_key();
    let workers: Vec<AnyLocker> = join_all([(); 4].map(|()| client(fx))).await;
    let mut guard = take(&workers[0], &key).await;
    for _ in 0..20 {
        detach(guard).await;
        let mut results = join_all(workers.iter().map(|worker| worker.resume(&key, TICKET))).await;
        results.retain(|result| !result.as_ref().is_err_and(|error| error.kind() == Busy));
        assert_eq!(results.len(), 1, "all but one must fail as Busy: {results:?}");
        guard = results.remove(0).expect("one worker resumes the lock");
    }
    release(guard).await;
    assert_rejected(workers[0].resume(&key, TICKET).await, Lost, key.as_str());
}

/// Neither the ticket of an earlier lock nor the ID from a listing takes a lock, whether it is detached or not.
async fn only_its_ticket_resumes_it(fx: &AnyFixture) {
    let (key, locker) = (fresh_key(), client(fx).await);
    let try_others = || async {
        for ticket in ["earlier", &holder(&locker, &key).await.id] {
            assert_fails(ticket, locker.resume(&key, ticket).await, Lost);
        }
    };
    take(&locker, &key).await.detach("earlier", LONG.get()).await.expect("the lock is held");
    release(locker.resume(&key, " earlier\r\n").await.expect("whitespace is ignored")).await;
    let guard = take(&locker, &key).await;
    try_others().await;
    detach(guard).await;
    try_others().await;
    release(resume(&locker, &key).await).await;
}

async fn until_waiting(locker: &AnyLocker, key: &Key, count: usize) {
    eventually("the waiter to be queued", SOON.get(), || async {
        let waiting = holder(locker, key).await.waiting;
        if waiting == Some(count) { Ok(()) } else { Err(format!("{waiting:?} are waiting")) }
    })
    .await;
}

/// A detached lock expires after its time, even for a waiter that has seen the longer lease of the guard.
async fn a_waiter_gets_the_key_when_it_expires(fx: &AnyFixture) {
    let (key, producer, other) = (fresh_key(), client(fx).await, client(fx).await);
    let guard = take(&producer, &key).await;
    let waiter = wait(&other, key.as_str());
    until_waiting(&producer, &key, 1).await;
    // why: a new waiter checks the key again once it is subscribed, which would hide a missing notification
    time::sleep(SETTLE.get()).await;
    guard.detach(TICKET, SHORTEST).await.expect("the lock is held");
    let next = within("the wait for the expiry", 2 * SOON.get(), served(waiter)).await;
    assert_fails("a late resume", producer.resume(&key, TICKET).await, Lost);
    release(next).await;
}

/// No waiter gets the key between a detach and its resume, not even one of the same locker.
async fn waiters_keep_their_order(fx: &AnyFixture) {
    let key = fresh_key();
    let lockers: Vec<AnyLocker> = join_all([(); 3].map(|()| client(fx))).await;
    let mut guard = take(&lockers[0], &key).await;
    let mut waiters = Vec::new();
    for locker in &lockers {
        waiters.push(wait(locker, key.as_str()));
        until_waiting(locker, &key, waiters.len()).await;
    }
    for locker in lockers.iter().rev() {
        detach(guard).await;
        guard = resume(locker, &key).await;
    }
    for waiter in waiters {
        let token = guard.fencing_token();
        release(guard).await;
        guard = served(waiter).await;
        assert!(guard.fencing_token() > token, "tokens must increase: {token}, then {guard:?}");
    }
}

/// A resumed lock is renewed, and has the TTL of its new locker instead of the rest of the detached time.
async fn a_crashed_worker_holds_it_for_its_own_ttl(fx: &AnyFixture) {
    let (key, locker) = (fresh_key(), client(fx).await);
    detach(take(&locker, &key).await).await;
    let _orphan = in_own_runtime(async {
        let guards = [resume(&client_with(fx, &short_ttl()).await, &key).await];
        assert_held_for(&guards, TTL.get()).await;
        guards
    });
    release(take_within(TTL.get() + GRACE.get(), &locker, &key).await).await;
}

/// A listing shows who has detached a lock. Breaking it voids the ticket.
async fn it_can_be_listed_and_broken(fx: &AnyFixture) {
    let (key, operator) = (fresh_key(), client(fx).await);
    let guard = take(&client_with(fx, &long_ttl().with_name("web")).await, &key).await;
    let before = holder(&operator, &key).await;
    detach(guard).await;
    let after = holder(&operator, &key).await;
    assert!(
        !before.is_detached() && after.is_detached() && !after.is_detached_with("other"),
        "{before:?}, {after:?}"
    );
    assert_eq!((after.fencing_token, &after.identity), (before.fencing_token, &before.identity));
    detach(resume(&operator, &key).await).await;
    assert_eq!(holder(&operator, &key).await.identity, None, "an unnamed locker has detached it this time");
    for how in [Evict::ToldFirst, Evict::AtOnce] {
        let stale = operator.evict(&after, how, Identity::here("ann")).await;
        assert!(matches!(stale, Ok(false)), "the lock has a newer token: {stale:?}");
        assert_held(&operator, &key).await;
        let listed = holder(&operator, &key).await;
        assert!(listed.is_detached_with(TICKET), "{listed:?}");
        assert!(operator.evict(&listed, how, Identity::here("ann")).await.expect("the servers respond"));
        assert_fails("resuming a broken lock", operator.resume(&key, TICKET).await, Lost);
    }
    release(take(&operator, &key).await).await;
}

/// A guard that was evicted, or has reached its maximum hold time, can't keep the key by detaching.
async fn a_lost_lock_cannot_be_detached(fx: &AnyFixture) {
    let (key, locker) = (fresh_key(), client(fx).await);
    let evicted = take(&locker, &key).await;
    locker
        .evict(&holder(&locker, &key).await, Evict::ToldFirst, Identity::here("ann"))
        .await
        .expect("a response");
    assert_fails("detaching an evicted lock", evicted.detach(TICKET, LONG.get()).await, Lost);
    detach(take_within(SOON.get(), &locker, &key).await).await;
    let overdue = resume(&client_with(fx, &long_ttl().with_max_hold(SHORTEST)).await, &key).await;
    soon("the maximum hold time", overdue.lost()).await;
    assert_fails("detaching an overdue lock", overdue.detach(TICKET, LONG.get()).await, Lost);
    release(take_within(SOON.get(), &locker, &key).await).await;
}

/// A permit is detached through its guard and resumed by its key, with any form of the locker.
async fn permits_wrappers_and_the_blocking_api_work(fx: &AnyFixture) {
    let backoff = Backoff::new(SHORTEST / 20, SHORTEST).expect("valid delays");
    let locker = AnyLocker::new(client(fx).await.retrying(backoff).observed(Traced));
    let name = fresh_key();
    let permits = locker.permits(name.as_str(), 1);
    let guard = permits.acquire().await.expect("the permit is free").into_guard();
    let key = guard.key().clone();
    detach(guard).await;
    on_own_thread(|| locker.blocking().resume(&key, TICKET)?.detach(TICKET, LONG.get()))
        .expect("it is detached");
    assert!(
        permits.try_acquire().await.optional().expect("a response").is_none(),
        "the only permit is detached"
    );
    release(resume(&locker, &key).await).await;
    drop(soon("the released permit", permits.acquire()).await.expect("a response"));
}

/// A cancelled `detach` or `resume` never leaves the key to an owner that nothing can resume or release.
async fn a_call_dropped_at_any_poll_leaves_it_detached_or_free(fx: &AnyFixture) {
    let other = client(fx).await;
    let locker = client_with(fx, &long_ttl().with_name("web")).await;
    for polls in 1..=MANY_POLLS {
        let (first, second) = (fresh_key(), fresh_key());
        detach(take(&other, &second).await).await;
        let has_detached = dropped_after(polls, detach(take(&locker, &first).await)).await.is_some();
        let has_resumed = dropped_after(polls, resume(&locker, &second)).await.is_some();
        let take_over = || async {
            match other.try_lock(first.as_str()).await.optional()? {
                Some(guard) => Ok(guard),
                None => other.resume(&first, TICKET).await,
            }
        };
        release(eventually("the key to be detached or free", SOON.get(), take_over).await).await;
        if !has_resumed {
            release(resume(&locker, &second).await).await;
        }
        if has_detached && has_resumed {
            return;
        }
    }
    panic!("both calls must be done after {MANY_POLLS} polls");
}

/// Connects through a new link. The servers then know every request, and none is in flight.
async fn linked(fx: &AnyFixture) -> (Link, AnyLocker) {
    let (key, link) = (fresh_key(), Link::of(fx));
    let locker = link.client(fx, &long_ttl()).await;
    detach(take(&locker, &key).await).await;
    release(resume(&locker, &key).await).await;
    // why: the cleanup of the detached guard runs in the background
    time::sleep(SETTLE.get()).await;
    (link, locker)
}

/// Polls `call` until what it sends after `skip` chunks is held back. Returns `None` if it completes first.
async fn hold_back(link: &Link, skip: usize, call: Pin<&mut impl Future>) -> Option<DelayedRequest> {
    let proxies = link.front.proxies();
    link.each(|proxy| proxy.intercept(skip));
    let is_held_back = tokio::select! {
        _ = call => false,
        () = becomes("a request", true, || Ok(proxies.iter().any(Proxy::has_intercepted))) => true,
    };
    proxies.iter().find_map(Proxy::take_intercepted).filter(|_| is_held_back)
}

async fn deliver(request: DelayedRequest) {
    request.deliver();
    // why: no client reads the response; too short a time can hide a bug, but not invent one
    time::sleep(SETTLE.get()).await;
}

/// A `detach` succeeds if its reply is lost and the servers are unreachable for a moment after that.
async fn a_detach_outlasts_a_lost_reply_and_an_outage(fx: &AnyFixture) {
    let (key, (link, locker)) = (fresh_key(), linked(fx).await);
    let guard = take(&locker, &key).await;
    link.each(|proxy| proxy.reject_connections(true));
    link.each(Proxy::drop_next_reply);
    let outage = async {
        // why: the store's own resend has to fail
        time::sleep(SETTLE.get()).await;
        link.each(|proxy| proxy.reject_connections(false));
    };
    join(detach(guard), outage).await;
    locker.close().await;
    release(resume(&client(fx).await, &key).await).await;
}

/// The request of a cancelled `detach` doesn't lock the key again after the cleanup has released it.
async fn a_detach_after_its_cleanup_has_no_effect(fx: &AnyFixture) {
    let (key, (link, locker)) = (fresh_key(), linked(fx).await);
    let guard = take(&locker, &key).await;
    let request = hold_back(&link, 0, pin!(detach(guard))).await.expect("a detach sends a request");
    request.disconnect_client();
    soon("the cleanup", locker.close()).await;
    deliver(request).await;
    release(take(&client(fx).await, &key).await).await;
}

/// What happens while a request of a `resume` is held back.
#[derive(Clone, Copy)]
enum Fault {
    LostReply,
    Cancellation,
    LateCancellation,
    NextDetach,
}

/// A `resume` succeeds whichever of its replies is lost.
async fn a_resume_outlasts_a_lost_reply(fx: &AnyFixture) {
    disturb_each_chunk(fx, Fault::LostReply).await;
}

/// The request of a cancelled `resume` leaves the lock detached if it arrives after the cleanup.
async fn a_resume_after_its_cleanup_has_no_effect(fx: &AnyFixture) {
    disturb_each_chunk(fx, Fault::Cancellation).await;
}

/// A `resume` that is cancelled after the server has executed it leaves the lock detached, with its expiry.
async fn a_resume_that_is_cancelled_after_its_request_is_rolled_back(fx: &AnyFixture) {
    disturb_each_chunk(fx, Fault::LateCancellation).await;
}

/// The request of a worker that hangs doesn't take a lock that has been resumed and detached again since.
async fn a_resume_after_the_next_detach_has_no_effect(fx: &AnyFixture) {
    disturb_each_chunk(fx, Fault::NextDetach).await;
}

/// Injects `fault` at each request of a `resume`, up to the one that takes the lock.
async fn disturb_each_chunk(fx: &AnyFixture, fault: Fault) {
    let other = client(fx).await;
    for skip in 0..MANY_CHUNKS {
        let (key, (link, locker)) = (fresh_key(), linked(fx).await);
        detach(take(&other, &key).await).await;
        let mut call = Box::pin(resume(&locker, &key));
        let request = match hold_back(&link, skip, call.as_mut()).await {
            Some(request) if holder(&other, &key).await.is_detached() => request,
            _ => return assert!(skip >= 2, "a resume must read the lock, and then take it"),
        };
        match fault {
            Fault::LostReply => {
                link.each(Proxy::drop_next_reply);
                request.deliver();
                detach(call.await).await;
            }
            Fault::Cancellation => {
                drop(call);
                request.disconnect_client();
                soon("the cleanup", locker.close()).await;
                deliver(request).await;
            }
            Fault::LateCancellation => {
                let free_in = holder(&other, &key).await.free_in;
                deliver(request).await;
                drop(call);
                soon("the rollback", locker.close()).await;
                let restored = holder(&other, &key).await;
                assert!(
                    restored.free_in <= free_in && restored.free_in > Some(LONG.get() / 2),
                    "{restored:?}"
                );
            }
            Fault::NextDetach => {
                detach(resume(&other, &key).await).await;
                deliver(request).await;
            }
        }
        release(resume(&other, &key).await).await;
    }
    panic!("a resume must be done after {MANY_CHUNKS} chunks");
}
