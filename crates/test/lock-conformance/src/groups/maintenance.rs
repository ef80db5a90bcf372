//! Maintenance: operators add users and restart servers, and nobody who uses locks notices.

use futures_util::future::join_all;
use test_cluster::Scaled;

use crate::{AnyFixture, steps::*};

/// Long enough for the restart of any server, and for the election of a leader.
const TTL: Scaled = Scaled::from_secs(15);

properties! {
    maintenance_costs_no_lock [Servers, StoppedServers],
}

/// Locks are held, and can be taken, after operators have added users and restarted the servers one after another.
async fn maintenance_costs_no_lock(fx: &AnyFixture) {
    let (locker, other) = (
        client_with(fx, &options_with_ttl(TTL.get())).await,
        client_with(fx, &options_with_ttl(TTL.get())).await,
    );
    let keys: Vec<_> = (0..10).map(|_| fresh_key()).collect();
    let guards = join_all(keys.iter().map(|key| take(&locker, key))).await;
    fx.maintain().await.expect("the fixture maintains its servers");
    // No lease lasts so long without a renewal.
    assert_held_for(&guards, TTL.get()).await;
    join_all(guards.into_iter().map(release)).await;
    for key in &keys {
        release(take_within(SOON.get(), &other, key).await).await;
    }
}
