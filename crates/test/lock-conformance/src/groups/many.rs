//! Many: one locker holds a thousand keys like one, and tries for many keys at once like one after the other.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use lock_core::{AnyLocker, Key, LockGuard, Scope};
use test_cluster::scaled;
use tokio::{sync::Semaphore, task::JoinSet, time};

use super::holders::assert_listed;
use crate::{AnyFixture, steps::*};

/// How many requests are under way at once.
const AT_ONCE: usize = 12;

properties! {
    one_locker_holds_a_thousand_keys [Alone],
    each_of_many_tries_at_once_has_its_own_answer [Alone],
}

/// A thousand keys are held by one locker for longer than a lease, and all are released.
async fn one_locker_holds_a_thousand_keys(fx: &AnyFixture) {
    let ttl = scaled(Duration::from_secs(4));
    let (locker, turns) = (client_with(fx, &options_with_ttl(ttl)).await, Arc::new(Semaphore::new(AT_ONCE)));
    let mut takes = JoinSet::new();
    for _ in 0..fx.many_keys {
        let (locker, turns) = (locker.clone(), Arc::clone(&turns));
        takes.spawn(async move {
            let _turn = turns.acquire().await;
            take_within(SOON.get(), &locker, &fresh_key()).await
        });
    }
    let guards = takes.join_all().await;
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
    if fx.tells_holders {
        assert_listed(&client(fx).await, &guards).await;
    }
    let some: Vec<_> = guards.iter().step_by(10).map(LockGuard::key).cloned().collect();
    let mut releases = JoinSet::new();
    for guard in guards {
        let turns = Arc::clone(&turns);
        releases.spawn(async move {
            let _turn = turns.acquire().await;
            release(guard).await;
        });
    }
    releases.join_all().await;
    for key in &some {
        assert_no_traces(fx, key, SOON.get()).await;
    }
}

/// One locker tries for many keys at once. Some are free, some are held by another client, and for some there are two
/// tries. A backend may send all of them in one request, and must answer each as if it were alone.
async fn each_of_many_tries_at_once_has_its_own_answer(fx: &AnyFixture) {
    const OF_EACH_KIND: usize = 40;
    let (locker, other) = (client(fx).await, client(fx).await);
    let fresh_keys = || (0..OF_EACH_KIND).map(|_| fresh_key()).collect::<Vec<_>>();
    // Twice, since a server may treat a key that it has seen before in another way.
    let (free, held, contested) = (fresh_keys(), fresh_keys(), fresh_keys());
    // The two attempts for a key are adjacent, so that they are likely to be in the same request.
    let twice: Vec<Key> = contested.iter().flat_map(|key| [key.clone(), key.clone()]).collect();
    for _ in 0..2 {
        let holds = join_all(held.iter().map(|key| take(&other, key))).await;
        let (got, refused, pairs) =
            tokio::join!(try_all(&locker, &free), try_all(&locker, &held), try_all(&locker, &twice));
        assert!(got.iter().all(Option::is_some), "each free key must be granted");
        assert!(refused.iter().all(Option::is_none), "no held key must be granted");
        for (key, both) in contested.iter().zip(pairs.chunks(2)) {
            assert!(both.iter().any(Option::is_none), "{key:?} was granted to two tries");
        }
        let guards = got.into_iter().chain(pairs).flatten().chain(holds);
        join_all(guards.map(release)).await;
    }
    for key in free.iter().chain(&held).chain(&contested) {
        assert_no_traces(fx, key, SOON.get()).await;
    }
}

async fn try_all(locker: &AnyLocker, keys: &[Key]) -> Vec<Option<LockGuard>> {
    join_all(keys.iter().map(async |key| locker.try_lock(key.as_str()).await.expect("the servers are up")))
        .await
}
