//! Maintenance: adding users and restarting servers doesn't affect clients.

use std::{future::ready, mem, time::Duration};

use futures_util::future::join_all;
use lock_core::LockGuard;
use test_cluster::Scaled;

use crate::{AnyFixture, steps::*};

/// Long enough for the restart of any server, and for the election of a leader. A lock on ZooKeeper only survives an
/// outage of half the TTL, and on a busy machine the JVM takes up to ten seconds to start.
const TTL: Scaled = Scaled::from_secs(30);

/// The longest lifetime of an authentication token in any fixture.
const TOKEN_LIFETIME: Duration = Duration::from_secs(5);

properties! {
    locks_survive_maintenance [Servers, StoppedServers],
}

/// Locks stay held, and can be acquired, after operators have added users and performed a rolling restart.
async fn locks_survive_maintenance(fx: &AnyFixture) {
    let (locker, other) = (
        client_with(fx, &options_with_ttl(TTL.get())).await,
        client_with(fx, &options_with_ttl(TTL.get())).await,
    );
    let keys: Vec<_> = (0..10).map(|_| fresh_key()).collect();
    let guards = join_all(keys.iter().map(|key| take(&locker, key))).await;
    fx.maintain().await.expect("the fixture maintains its servers");
    assert_held_for(&guards, TOKEN_LIFETIME).await;
    join_all(guards.iter().map(assert_renewed)).await;
    join_all(guards.into_iter().map(release)).await;
    for key in &keys {
        release(take_within(SOON.get(), &other, key).await).await;
    }
}

/// Waits for the next renewal of `guard`, and then checks that the servers still have its lock.
async fn assert_renewed(guard: &LockGuard) {
    let mut last = guard.remaining();
    eventually("a renewal", TTL.get(), || {
        assert!(guard.is_held(), "{:?} was lost: {:?}", guard.key(), guard.loss_reason());
        let before = mem::replace(&mut last, guard.remaining());
        ready(if last > before { Ok(()) } else { Err(format!("{last:?} of the lease are left")) })
    })
    .await;
    with_retries(|| guard.verify()).await.expect("the servers still have the lock");
}
