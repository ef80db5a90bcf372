//! Many keys: a locker behaves the same with a thousand locks, or with many concurrent attempts, as with one.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use lock_core::{AnyLocker, Key, LockGuard, inspect::Scope};
use test_cluster::scaled;
use tokio::{sync::Semaphore, task::JoinSet, time};

use super::holders::assert_listed;
use crate::{AnyFixture, steps::*};

/// The maximum number of concurrent requests.
const MAX_IN_FLIGHT: usize = 12;

properties! {
    one_locker_holds_a_thousand_keys [Exclusive],
    concurrent_attempts_get_independent_results [Exclusive],
}

/// A thousand keys are held by one locker for longer than a lease, and all are released.
async fn one_locker_holds_a_thousand_keys(fx: &AnyFixture) {
    let ttl = scaled(Duration::from_secs(4));
    let locker = client_with(fx, &options_with_ttl(ttl)).await;
    let limiter = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
    let mut acquires = JoinSet::new();
    for _ in 0..fx.many_keys {
        let (locker, limiter) = (locker.clone(), Arc::clone(&limiter));
        acquires.spawn(async move {
            let _permit = limiter.acquire().await;
            take_within(SOON.get(), &locker, &fresh_key()).await
        });
    }
    let guards = acquires.join_all().await;
    if locker.capabilities().scope == Scope::Servers {
        time::sleep(ttl + ttl / 4).await;
    }
    for guard in &guards {
        assert!(
            guard.is_held(),
            "a thousand locks must be held for longer than a lease: {:?}",
            guard.loss_reason()
        );
    }
    if fx.lists_holders {
        assert_listed(&client(fx).await, &guards).await;
    }
    let sample: Vec<_> = guards.iter().step_by(10).map(LockGuard::key).cloned().collect();
    let mut releases = JoinSet::new();
    for guard in guards {
        let limiter = Arc::clone(&limiter);
        releases.spawn(async move {
            let _permit = limiter.acquire().await;
            release(guard).await;
        });
    }
    releases.join_all().await;
    for key in &sample {
        assert_no_traces(fx, key, SOON.get()).await;
    }
}

/// One locker tries to lock many keys concurrently. Some are free, some are held by another client, and some get two
/// attempts. A backend may batch the attempts, but each must get the same result as it would unbatched.
async fn concurrent_attempts_get_independent_results(fx: &AnyFixture) {
    const KEYS_PER_KIND: usize = 40;
    let (locker, other) = (client(fx).await, client(fx).await);
    let fresh_keys = || (0..KEYS_PER_KIND).map(|_| fresh_key()).collect::<Vec<_>>();
    // These are used for two rounds, because a server may treat a key differently if it has seen it before.
    let (free, held, contested) = (fresh_keys(), fresh_keys(), fresh_keys());
    // The two attempts for a key are adjacent, so that they are likely to be in the same request.
    let twice: Vec<Key> = contested.iter().flat_map(|key| [key.clone(), key.clone()]).collect();
    for _ in 0..2 {
        let holds = join_all(held.iter().map(|key| take(&other, key))).await;
        let (granted, rejected, pairs) =
            tokio::join!(try_all(&locker, &free), try_all(&locker, &held), try_all(&locker, &twice));
        assert!(granted.iter().all(Option::is_some), "each free key must be granted");
        assert!(rejected.iter().all(Option::is_none), "a held key must not be granted");
        for (key, both) in contested.iter().zip(pairs.chunks(2)) {
            assert!(both.iter().any(Option::is_none), "{key:?} was granted to two attempts");
        }
        let guards = granted.into_iter().chain(pairs).flatten().chain(holds);
        join_all(guards.map(release)).await;
    }
    for key in free.iter().chain(&held).chain(&contested) {
        assert_no_traces(fx, key, SOON.get()).await;
    }
}

async fn try_all(locker: &AnyLocker, keys: &[Key]) -> Vec<Option<LockGuard>> {
    join_all(
        keys.iter()
            .map(async |key| locker.try_lock(key.as_str()).await.optional().expect("the servers are up")),
    )
    .await
}
