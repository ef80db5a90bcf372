//! Own cleanups: a call that doesn't wait never loses to its own locker's dropped guard or cancelled acquire.

use std::{any::Any, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use lock_core::{AnyLocker, Backoff, ErrorKind, Key, Once, Result, Run, Traced};
use test_cluster::Proxy;
use tokio::time;

use super::cancellation::{MANY_POLLS, PARKED};
use crate::{AnyFixture, link::Link, steps::*};

properties! {
    a_call_does_not_lose_to_a_dropped_guard,
    a_wrapper_does_not_lose_to_a_dropped_guard,
    a_call_does_not_lose_to_a_cancelled_call,
    a_call_does_not_lose_to_a_cancelled_release,
    a_call_does_not_lose_to_a_cancelled_waiter [Waiting],
    an_unconfirmed_cleanup_does_not_hang_a_call [Network],
}

/// Without the guarantee, about every second round fails.
const ROUNDS: usize = 12;

/// A call that acquires a key exclusively, or with a lock that conflicts with the previous round's.
#[derive(Clone, Copy, Debug)]
enum Call {
    Lock,
    ReadOrWrite,
    LockAll,
    Permit,
    SeveralPermits,
    Once,
}

type Guard = Box<dyn Any + Send>;

impl Call {
    fn supported_by(locker: &AnyLocker) -> Vec<Self> {
        let capabilities = locker.capabilities();
        let mut calls = vec![Self::Lock, Self::LockAll, Self::Permit, Self::SeveralPermits];
        calls.extend(capabilities.shared.then_some(Self::ReadOrWrite));
        calls.extend(capabilities.runs.then_some(Self::Once));
        calls
    }

    fn attempt<'a>(
        self,
        locker: &'a AnyLocker,
        key: &'a Key,
        round: usize,
    ) -> BoxFuture<'a, Result<Option<Guard>>> {
        fn erase<T: Send + 'static>(result: Result<T>) -> Result<Option<Guard>> {
            result.map(|guard| Box::new(guard) as Guard).optional()
        }
        let key = key.as_str();
        match self {
            Self::ReadOrWrite if round.is_multiple_of(2) => locker.try_lock_shared(key).map(erase).boxed(),
            Self::Lock | Self::ReadOrWrite => locker.try_lock(key).map(erase).boxed(),
            Self::LockAll => locker.try_lock_all([key.to_owned(), format!("{key}-2")]).map(erase).boxed(),
            Self::Permit => async move { erase(locker.permits(key, 1).try_acquire().await) }.boxed(),
            Self::SeveralPermits => {
                async move { erase(locker.permits(key, 2).try_acquire_many(2).await) }.boxed()
            }
            Self::Once => async move {
                let once = locker.try_once(key, &Run::named("first")).await;
                assert!(!matches!(once, Ok(Once::Done(_))), "no run was marked as done");
                erase(once)
            }
            .boxed(),
        }
    }

    /// Acquires the key, and drops the guard.
    async fn assert_wins(self, locker: &AnyLocker, key: &Key, round: usize) {
        let guard = with_retries(|| self.attempt(locker, key, round)).await.expect("the servers respond");
        assert!(guard.is_some(), "no other client uses {key:?}, but {self:?} was rejected in round {round}");
    }
}

/// A loop that acquires a key without waiting and drops the guard succeeds every time.
async fn a_call_does_not_lose_to_a_dropped_guard(fx: &AnyFixture) {
    let locker = client(fx).await;
    for call in Call::supported_by(&locker) {
        let key = fresh_key();
        for round in 0..ROUNDS {
            call.assert_wins(&locker, &key, round).await;
        }
    }
}

/// That also holds between a locker and its wrappers.
async fn a_wrapper_does_not_lose_to_a_dropped_guard(fx: &AnyFixture) {
    let locker = client(fx).await;
    let backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(50)).expect("a valid backoff");
    let lockers = [
        AnyLocker::new(locker.clone().retrying(backoff)),
        AnyLocker::new(locker.clone().observed(Traced)),
        locker,
    ];
    for call in [Call::Lock, Call::Permit] {
        let key = fresh_key();
        for (round, locker) in lockers.iter().cycle().take(ROUNDS).enumerate() {
            call.assert_wins(locker, &key, round).await;
        }
    }
}

/// A call succeeds right after the same call was dropped, after any number of polls.
async fn a_call_does_not_lose_to_a_cancelled_call(fx: &AnyFixture) {
    let locker = client(fx).await;
    for call in Call::supported_by(&locker) {
        for polls in 1..=MANY_POLLS {
            let key = fresh_key();
            let has_completed = dropped_after(polls, call.attempt(&locker, &key, 0)).await.is_some();
            call.assert_wins(&locker, &key, 1).await;
            if has_completed {
                break;
            }
            assert!(polls < MANY_POLLS, "{call:?} on a free key must be done after {MANY_POLLS} polls");
        }
    }
}

/// A call succeeds right after a release was dropped, after any number of polls.
async fn a_call_does_not_lose_to_a_cancelled_release(fx: &AnyFixture) {
    let locker = client(fx).await;
    for polls in 1..=MANY_POLLS {
        let key = fresh_key();
        let has_completed = dropped_after(polls, take(&locker, &key).await.release()).await.is_some();
        Call::Lock.assert_wins(&locker, &key, polls).await;
        if has_completed {
            break;
        }
        assert!(polls < MANY_POLLS, "a release must be done after {MANY_POLLS} polls");
    }
}

/// A call succeeds right after a waiter was cancelled and the key was released, although the key may have been handed
/// to that waiter.
async fn a_call_does_not_lose_to_a_cancelled_waiter(fx: &AnyFixture) {
    let (locker, other) = (client(fx).await, client(fx).await);
    for (round, waited) in [Duration::ZERO, Duration::from_millis(2), PARKED].into_iter().enumerate() {
        let key = fresh_key();
        let guard = take(&other, &key).await;
        let mut wait = Box::pin(locker.lock(key.as_str()));
        assert!(time::timeout(waited, &mut wait).await.is_err(), "{key:?} is held");
        release(guard).await;
        drop(wait);
        Call::Lock.assert_wins(&locker, &key, round).await;

        let (key, permits) = (fresh_key(), |locker: &AnyLocker, key: &Key| locker.permits(key.as_str(), 1));
        let permit = permits(&other, &key).acquire().await.expect("the permit is free");
        let own_permits = permits(&locker, &key);
        let mut wait = Box::pin(own_permits.acquire());
        assert!(time::timeout(waited, &mut wait).await.is_err(), "the permit of {key:?} is held");
        release(permit.into_guard()).await;
        drop(wait);
        Call::Permit.assert_wins(&locker, &key, round).await;
    }
}

/// If the release of a dropped guard gets no response, the next call fails or succeeds, but doesn't report a holder.
async fn an_unconfirmed_cleanup_does_not_hang_a_call(fx: &AnyFixture) {
    let (key, link) = (fresh_key(), Link::of(fx));
    let locker = link.client(fx, &very_long_ttl().with_request_timeout(TTL.get() / 2)).await;
    let guard = take(&locker, &key).await;
    link.each(|proxy| proxy.intercept(0));
    drop(guard);
    becomes("the release", true, || Ok(link.front.proxies().iter().any(Proxy::has_intercepted))).await;
    if let Err(error) = within("try_lock", SOON.get(), locker.try_lock(key.as_str())).await {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "no other client holds {key:?}: {error:?}");
    }
}
