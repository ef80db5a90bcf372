//! Semaphores: the number of holders never exceeds the limit, and no permit leaks when clients wait, cancel or crash.

mod cost;
mod faults;
mod queue;
mod resize;
mod searches;
mod several;
mod spy;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt, future::join_all};
use lock_core::{
    AnyLocker, ErrorKind, Key, LockGuard, Permit, Result,
    backend::Backend,
    inspect::{Scope, Waiting},
};
use rand::RngExt;
use rustix::process::Signal;
use tokio::{
    sync::mpsc::{self, UnboundedReceiver},
    task::{JoinHandle, JoinSet},
    time,
};

use self::{cost::*, faults::*, queue::*, resize::*, searches::*, several::*, spy::Spy};
use crate::{AnyFixture, agent::Agent, handoff::Handoff, steps::*};

/// How long a permit queue can take to notice a permit that became free without a notification. A waiter polls once per
/// second, and the server may reuse the result of a scan for another second. Neither depends on the time scale.
const POLL_DELAY: Duration = Duration::from_secs(2);

properties! {
    every_permit_can_be_acquired,
    holders_never_exceed_the_permit_count,
    a_wait_for_a_permit_times_out [Waiting],
    a_waiter_dropped_during_a_grant_leaves_the_permits_free [Waiting],
    a_killed_waiter_does_not_block_permits [Processes, Waiting],
    the_permit_of_a_killed_holder_expires [Processes],
    waiters_for_permits_are_served_in_order_of_arrival [FairPermits, Notifications],
    try_acquire_does_not_overtake_waiters [FairPermits, Notifications, Servers],
    clients_may_use_different_permit_counts,
    a_backlog_follows_the_count_and_keeps_its_order [Waiting],
    a_request_for_several_permits_follows_the_count [Waiting],
    raising_the_count_keeps_a_waiter_ahead_of_other_clients [ManyPermits, Notifications],
    invalid_semaphores_are_rejected,
    permits_and_direct_locks_exclude_each_other [Waiting],
    close_fails_waiters_and_leaves_no_tickets [Waiting],
    try_acquire_many_gets_all_or_none,
    one_of_several_attempts_gets_the_permits,
    requests_for_several_permits_do_not_deadlock [Waiting],
    a_cancelled_request_for_several_permits_leaves_nothing [Waiting],
    a_request_for_several_permits_starts_over_after_a_loss [Waiting, Servers],
    a_request_for_several_permits_leaves_them_to_a_drain [Waiting],
    single_permits_do_not_starve_a_request_for_several [FairPermits],
    n_callers_always_fit_into_n_permits [ManyPermits],
    a_frozen_waiter_delays_at_most_one_permit [ManyPermits, Network],
    free_permits_reach_a_backlog_concurrently [ManyPermits, Servers],
    an_overtaken_waiter_gets_another_permit [ManyPermits, Servers],
    the_waiters_of_a_permit_include_the_queue [ManyPermits, Holders, Servers],
    concurrent_callers_share_their_searches [Servers, Waiting],
    an_earlier_search_does_not_refuse_a_later_caller [Servers],
    a_burst_of_callers_gets_free_permits_concurrently [ManyPermits, Servers],
    an_unpolled_search_blocks_no_permit [ManyPermits, Servers],
    a_dropped_search_reserves_no_permit [ManyPermits, Servers],
    a_wait_for_a_permit_retries_its_first_search [Servers, Waiting],
    a_queued_waiter_outlasts_failures [ManyPermits, Network, Slow],
    a_slow_waiter_keeps_its_turn [ManyPermits, Network, Notifications, Slow],
    a_handoff_takes_few_requests_with_4_permits [ManyPermits, Network, Notifications],
    a_handoff_takes_few_requests_with_64_permits [ManyPermits, Network, Notifications],
    a_handoff_takes_few_requests_with_1000_permits [ManyPermits, Network, Notifications, Slow, Exclusive],
}

/// Acquires a permit that must be free.
async fn take(locker: &AnyLocker, name: &Key, count: usize) -> Permit {
    match locker.permits(name.as_str(), count).try_acquire().await.optional() {
        Ok(Some(permit)) => permit,
        other => panic!("one of {count} permits of {name:?} must be free; an attempt returned {other:?}"),
    }
}

/// Acquires a permit that must become free within `timeout`, by waiting if the backend supports that.
async fn take_within(timeout: Duration, locker: &AnyLocker, name: &Key, count: usize) -> Permit {
    let permits = locker.permits(name.as_str(), count);
    if locker.capabilities().waiting != Waiting::Never {
        let acquired = within("a wait for a permit", timeout, permits.acquire()).await;
        return acquired.unwrap_or_else(|error| panic!("a wait for a permit of {name:?}: {error:?}"));
    }
    eventually(&format!("a free permit of {name:?}"), timeout, || async {
        permits
            .try_acquire()
            .await
            .optional()
            .map_err(|error| error.to_string())?
            .ok_or_else(|| "none".to_owned())
    })
    .await
}

async fn assert_all_held(locker: &AnyLocker, name: &Key, count: usize) {
    let attempt = locker.permits(name.as_str(), count).try_acquire().await.optional();
    assert!(
        matches!(attempt, Ok(None)),
        "all {count} permits of {name:?} are held; an attempt returned {attempt:?}"
    );
}

async fn release(permit: Permit) {
    let key = permit.key().clone();
    permit.release().await.unwrap_or_else(|error| panic!("{key:?} must still be held: {error:?}"));
}

/// Acquires all permits of a semaphore that no other client is using.
async fn take_all(locker: &AnyLocker, name: &Key, count: usize) -> Vec<Permit> {
    join_all((0..count).map(|_| take_within(HANG_TIMEOUT.get(), locker, name, count))).await
}

/// Awaits the permit of a waiter whose turn has come.
async fn granted(waiter: JoinHandle<Result<Permit>>) -> Permit {
    let waited = within("a wait for a free permit", SOON.get() + POLL_DELAY, waiter).await;
    waited.expect("no panic").expect("the waiter gets a permit")
}

/// Four concurrent clients each get a different one of four permits, and a fifth client gets none.
async fn every_permit_can_be_acquired(fx: &AnyFixture) {
    let name = fresh_key();
    let other = client(fx).await;
    let lockers = join_all((0..4).map(|_| client(fx))).await;
    for _ in 0..5 {
        // On a backend that uses votes, concurrent attempts can all fail, so a single attempt is not enough.
        let permits = join_all(lockers.iter().map(|locker| take_within(SOON.get(), locker, &name, 4))).await;
        let mut slots: Vec<_> = permits.iter().map(Permit::slot).collect();
        slots.sort_unstable();
        assert_eq!(slots, [0, 1, 2, 3], "each holder must have a different permit");
        assert_all_held(&other, &name, 4).await;
        join_all(permits.into_iter().map(release)).await;
    }
}

/// Ten tasks that acquire and release three permits, and often cancel, never hold more than three and don't leak any.
async fn holders_never_exceed_the_permit_count(fx: &AnyFixture) {
    let name = fresh_key();
    let lockers = join_all((0..5).map(|_| client(fx))).await;
    let held: Arc<[AtomicBool; 3]> = Arc::default();
    let mut users = JoinSet::new();
    for locker in lockers.iter().chain(&lockers) {
        let permits = locker.permits(name.as_str(), held.len());
        let held = Arc::clone(&held);
        let can_wait = locker.capabilities().waiting != Waiting::Never;
        users.spawn(async move {
            for round in 0..30 {
                let polls = rand::rng().random_range(1..30);
                let timeout = Duration::from_micros(rand::rng().random_range(0..5_000));
                let result = match round % 3 {
                    0 if can_wait => Some(permits.acquire().await),
                    1 if can_wait => {
                        time::timeout(timeout, dropped_after(polls, permits.acquire())).await.ok().flatten()
                    }
                    _ => time::timeout(timeout, dropped_after(polls, permits.try_acquire()))
                        .await
                        .ok()
                        .flatten(),
                };
                let Some(result) = result else { continue };
                let Some(permit) = result.optional().expect("the servers respond") else { continue };
                let is_held = &held[permit.slot()];
                assert!(
                    !is_held.swap(true, Ordering::SeqCst),
                    "two tasks held the permit {:?}",
                    permit.key()
                );
                time::sleep(Duration::from_millis(1)).await;
                assert!(permit.is_held(), "the permit must still be held: {permit:?}");
                is_held.store(false, Ordering::SeqCst);
                if round % 2 == 0 {
                    let key = permit.key().clone();
                    let released = permit.release().await;
                    released.unwrap_or_else(|error| panic!("two tasks held the permit {key:?}: {error:?}"));
                }
            }
        });
    }
    users.join_all().await;
    // Dropped permits are released in the background.
    let remaining =
        join_all(lockers[..3].iter().map(|locker| take_within(SOON.get(), locker, &name, 3))).await;
    assert_all_held(&lockers[4], &name, 3).await;
    join_all(remaining.into_iter().map(release)).await;
}

/// If all permits are held, a wait with a timeout returns `None` or `Busy`, and doesn't block others afterwards.
async fn a_wait_for_a_permit_times_out(fx: &AnyFixture) {
    let name = fresh_key();
    let holder = client(fx).await;
    let locker = client(fx).await;
    let held = take(&holder, &name, 1).await;
    for time in [Duration::ZERO, Duration::from_millis(20)] {
        let permits = locker.permits(name.as_str(), 1);
        let waited = within("a short wait for a permit", SOON.get(), permits.acquire_timeout(time)).await;
        assert_fails("a wait for a held permit", waited, ErrorKind::Busy);
    }
    release(held).await;
    let acquired = holder.permits(name.as_str(), 1).acquire_timeout(SOON.get()).await;
    release(acquired.expect("the permit is free")).await;
}

/// A waiter that is dropped while zero, one or two permits are being granted to it is cleaned up before its lease
/// expires.
async fn a_waiter_dropped_during_a_grant_leaves_the_permits_free(fx: &AnyFixture) {
    let name = fresh_key();
    let holder = client(fx).await;
    let locker = client(fx).await;
    for round in 0..20 {
        // A ticket that was left in the previous round would keep one of these.
        let held: [Permit; 2] = [
            take_within(SOON.get(), &holder, &name, 2).await,
            take_within(SOON.get(), &holder, &name, 2).await,
        ];
        let keys = held.each_ref().map(|permit| permit.key().clone());
        let permits = locker.permits(name.as_str(), 2);
        let waiter = tokio::spawn(async move { permits.acquire().await });
        // why: varies when the waiter is dropped, from before its first request to after the grants
        time::sleep(Duration::from_millis(round)).await;
        let releases = join_all(held.into_iter().map(release));
        let delay = Duration::from_micros(rand::rng().random_range(0..2_000));
        let dropped = async {
            time::sleep(delay).await;
            waiter.abort();
            drop(waiter.await);
        };
        tokio::join!(releases, dropped);
        for key in &keys {
            assert_no_traces(fx, key, SOON.get()).await;
        }
    }
}

/// Returns how long a crashed client can delay a permit.
fn expiry_timeout(locker: &AnyLocker) -> Duration {
    let has_queue = locker.backend().permit_queue().is_some();
    TTL.get() + GRACE.get() + if has_queue { POLL_DELAY } else { Duration::ZERO }
}

/// A waiter that is killed while it is next for all permits blocks them for at most one TTL.
async fn a_killed_waiter_does_not_block_permits(fx: &AnyFixture) {
    let name = fresh_key();
    let holder = client(fx).await;
    let next = client(fx).await;
    let held = [take(&holder, &name, 2).await, take(&holder, &name, 2).await];
    let mut waiter = Agent::start(fx, TTL.get()).await;
    waiter.start_waiting_for_permit(&name, 2).await;
    // why: gives the waiter time to join the queue, which not all servers report
    time::sleep(Duration::from_millis(200)).await;
    waiter.signal(Signal::KILL);
    join_all(held.map(release)).await;
    let timeout: Duration = expiry_timeout(&next);
    let (first, second) =
        tokio::join!(take_within(timeout, &next, &name, 2), take_within(timeout, &holder, &name, 2));
    join_all([first, second].map(release)).await;
}

/// The permit of a holder that was killed is granted again soon after its lease expires, with a larger token.
async fn the_permit_of_a_killed_holder_expires(fx: &AnyFixture) {
    let name = fresh_key();
    let locker = client(fx).await;
    let mut holder = Agent::start(fx, TTL.get()).await;
    let token = holder.take_permit(&name, 1).await;
    assert_all_held(&locker, &name, 1).await;
    holder.signal(Signal::KILL);
    let permit = take_within(expiry_timeout(&locker), &locker, &name, 1).await;
    assert!(permit.fencing_token() > token, "the successor's token must be larger");
    release(permit).await;
}

/// Five waiters for two permits are served in order of arrival.
async fn waiters_for_permits_are_served_in_order_of_arrival(fx: &AnyFixture) {
    let name = fresh_key();
    let holder = client(fx).await;
    let (kept, mut next) = (take(&holder, &name, 2).await, take(&holder, &name, 2).await);
    let mut served = queue_up(fx, &name, [kept.key(), next.key()], 5).await;
    for expected in 0..5 {
        let handoff = Handoff::of_permit();
        release(next).await;
        let (position, permit) = next_served(&mut served).await;
        assert_eq!(position, expected, "waiters for permits must be served in order of arrival; {handoff}");
        next = permit;
    }
    join_all([kept, next].map(release)).await;
}

/// A `try_acquire` right after a release doesn't get the permit ahead of a waiter.
async fn try_acquire_does_not_overtake_waiters(fx: &AnyFixture) {
    let name = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let held = [take(&holder, &name, 2).await, take(&holder, &name, 2).await];
    let mut served = queue_up(fx, &name, held.each_ref().map(|permit| permit.key()), 2).await;
    let handoff = Handoff::of_permit();
    for permit in held {
        release(permit).await;
        let attempt: Result<Option<Permit>> = other.permits(name.as_str(), 2).try_acquire().await.optional();
        assert!(
            matches!(attempt, Ok(None)),
            "a waiter is next, but an attempt returned {attempt:?}; {handoff}"
        );
    }
    for _ in 0..2 {
        release(next_served(&mut served).await.1).await;
    }
}

/// Lets `len` clients wait for one of two permits, whose `keys` are held. Each starts once the previous one is queued.
async fn queue_up(
    fx: &AnyFixture,
    name: &Key,
    keys: [&Key; 2],
    len: usize,
) -> UnboundedReceiver<(usize, Permit)> {
    let (sender, served) = mpsc::unbounded_channel();
    for position in 0..len {
        let waiter: JoinHandle<Result<Permit>> = enqueue(fx, &client(fx).await, name, keys).await;
        let sender = sender.clone();
        tokio::spawn(async move {
            let _ = sender.send((position, waiter.await.expect("no panic").expect("a wait for a permit")));
        });
    }
    served
}

/// Starts a wait for one of two permits, whose `keys` are held, and returns once the waiter is queued.
async fn enqueue(
    fx: &AnyFixture,
    locker: &AnyLocker,
    name: &Key,
    keys: [&Key; 2],
) -> JoinHandle<Result<Permit>> {
    let permits = locker.permits(name.as_str(), 2);
    let capabilities = locker.capabilities();
    if capabilities.scope == Scope::Servers && locker.backend().permit_queue().is_some() {
        return Spy::new(locker.clone()).enqueue(name, 2).await;
    }
    let wait = async move { permits.acquire().await };
    if capabilities.scope != Scope::Servers || capabilities.waiting != Waiting::Fifo {
        return start_waiting(wait).await;
    }
    let trace_counts = || join_all(keys.map(|key| traces(fx, key)));
    let before: Vec<usize> = trace_counts().await;
    let waiter: JoinHandle<Result<Permit>> = start_waiting(wait).await;
    eventually("the waiter to be queued for each permit", SOON.get(), || async {
        let now: Vec<usize> = trace_counts().await;
        let is_queued = now.iter().zip(&before).all(|(now, before)| *now == before + 1);
        if is_queued { Ok(()) } else { Err(format!("{now:?} traces, {before:?} before")) }
    })
    .await;
    waiter
}

async fn next_served(served: &mut UnboundedReceiver<(usize, Permit)>) -> (usize, Permit) {
    within("the wait for the next waiter to be served", SOON.get(), served.recv())
        .await
        .expect("waiters are left")
}

/// If some clients specify one permit and others three, there are at most three holders, and only one has permit 0.
async fn clients_may_use_different_permit_counts(fx: &AnyFixture) {
    let name = fresh_key();
    let few = client(fx).await;
    let many = client(fx).await;
    let first = take(&few, &name, 1).await;
    let others = [take(&many, &name, 3).await, take(&many, &name, 3).await];
    assert!(others.iter().all(|permit| permit.slot() > 0), "permit 0 is held: {others:?}");
    assert_all_held(&many, &name, 3).await;
    join_all(others.map(release)).await;
    assert_all_held(&few, &name, 1).await;
    release(first).await;
    release(take(&few, &name, 1).await).await;
}

/// A count of zero, a count above the backend's limit and an empty name are rejected without a request.
async fn invalid_semaphores_are_rejected(fx: &AnyFixture) {
    let name = fresh_key();
    let locker = client(fx).await;
    let limit: usize = locker.capabilities().max_permits;
    assert!(limit >= Permit::MAX_SLOTS, "every backend must support 64 permits, but the limit is {limit}");
    let mut cases: Vec<(&str, usize, String)> =
        vec![(name.as_str(), 0, "at least 1".to_owned()), ("", 1, "empty".to_owned())];
    cases
        .extend(limit.checked_add(1).map(|count| (name.as_str(), count, format!("at most {limit} permits"))));
    for (name, count, expected) in cases {
        let permits = locker.permits(name, count);
        let attempt = permits.try_acquire().now_or_never().expect("the attempt must fail immediately");
        let is_unsupported = count > limit && locker.capabilities().secondary;
        let kind = if is_unsupported { ErrorKind::Unsupported } else { ErrorKind::InvalidInput };
        assert_rejected(attempt, kind, &expected);
        let can_wait = locker.capabilities().waiting != Waiting::Never;
        let kind = if can_wait { kind } else { ErrorKind::Unsupported };
        assert_fails(
            "a wait",
            permits.acquire().now_or_never().expect("the wait must fail immediately"),
            kind,
        );
    }
    release(take(&locker, &name, limit).await).await;
}

/// A client that locks the keys of the permits directly never shares a permit with a semaphore, and each gets a
/// permit that the other releases.
async fn permits_and_direct_locks_exclude_each_other(fx: &AnyFixture) {
    let name = fresh_key();
    let plain = client(fx).await;
    let queued = client(fx).await;
    let [first, second]: [Key; 2] =
        [0, 1].map(|index| Key::new(&format!("{name}#permit{index}")).expect("a short key"));
    let _kept: LockGuard = acquire(&plain, &first).await;
    let direct: LockGuard = acquire(&plain, &second).await;
    assert_all_held(&queued, &name, 2).await;
    let waiter: JoinHandle<Result<Permit>> = enqueue(fx, &queued, &name, [&first, &second]).await;
    let token = direct.fencing_token();
    direct.release().await.expect("the lock must still be held");
    let permit: Permit = granted(waiter).await;
    assert_eq!(permit.key(), &second, "the other permit is still held");
    assert!(permit.fencing_token() > token, "the token must be larger than {token}: {permit:?}");
    assert_held(&plain, &second).await;
    let waiter = wait(&plain, second.as_str());
    release(permit).await;
    let _direct: LockGuard = served(waiter).await;
    assert_all_held(&queued, &name, 2).await;
}

/// `close` fails a waiter as `Closed`, and leaves nothing in the queue that would keep a permit from other clients.
async fn close_fails_waiters_and_leaves_no_tickets(fx: &AnyFixture) {
    let name = fresh_key();
    let holder = client(fx).await;
    let closing = client(fx).await;
    let held: [Permit; 2] = [take(&holder, &name, 2).await, take(&holder, &name, 2).await];
    let waiter: JoinHandle<Result<Permit>> =
        enqueue(fx, &closing, &name, [held[0].key(), held[1].key()]).await;
    within("close", SOON.get(), closing.close()).await;
    let waited = async { within("a wait in a closed locker", SOON.get(), waiter).await.expect("no panic") };
    // An in-process backend still serves the waiter if its background task has joined the queues of the keys by now.
    if holder.capabilities().scope == Scope::Process {
        join_all(held.map(release)).await;
        if let Err(error) = waited.await {
            assert_eq!(error.kind(), ErrorKind::Closed, "a wait in a closed locker: {error:?}");
        }
        return;
    }
    assert_fails("a wait in a closed locker", waited.await, ErrorKind::Closed);
    // A ticket that was left behind would be offered one of the permits.
    join_all(held.map(release)).await;
    join_all([take(&holder, &name, 2).await, take(&holder, &name, 2).await].map(release)).await;
}
