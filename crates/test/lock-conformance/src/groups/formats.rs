//! Storage formats: the stored data is documented, newer formats are rejected, and older formats are understood.

use std::time::Duration;

use lock_core::ErrorKind;
use test_cluster::given::Front;
use tokio::time;

use crate::{AnyFixture, format::compare, steps::*};

properties! {
    all_stored_data_is_documented [Formats, Waiting, StoppedServers],
    a_newer_format_is_rejected [Formats, StoppedServers],
    a_lock_without_a_ttl_is_reported [Formats, Waiting],
}

/// After runs, evictions, rejected attempts and waits, the stored data matches `docs/internals/formats.md` in both
/// directions.
async fn all_stored_data_is_documented(fx: &AnyFixture) {
    const KEY: &str = "orders/42";
    let locker = client(fx).await;
    let named = client_with(fx, &long_ttl().with_name("billing")).await;
    // On some servers, a cleanup leaves a marker.
    let _ = time::timeout(Duration::from_micros(100), locker.try_lock(KEY)).await;
    if locker.capabilities().runs {
        do_run(&locker, KEY, "1").await;
    }
    acquire_and_evict(&named, KEY).await;
    let guard = named.lock(KEY).await.expect("the key is free");
    let waiter = wait(&locker, KEY);
    let address = fx.address().expect("servers have an address");
    let prefix = Front::parts(&address).0;
    eventually("the stored data to match the documentation", 2 * SOON.get(), || async {
        let stored = fx.dump().await.map_err(|error| format!("{error:#}"))?;
        let stored: Vec<_> =
            stored.into_iter().map(|(name, value)| (name.replace(prefix, "lock"), value)).collect();
        compare(fx.format.unwrap_or_default(), &stored, &["undone", "latency", "#replicas", "<lease>"])
    })
    .await;
    release(guard).await;
    release(served(waiter).await).await;
}

/// Connecting fails if the servers have a newer format version. A missing version means the current one.
async fn a_newer_format_is_rejected(fx: &AnyFixture) {
    fx.set_format(2).await.expect("the fixture writes the format version");
    assert_rejected(fx.locker(&long_ttl()).await, ErrorKind::UnsafeConfig, "format \"2\"");
    fx.set_format(1).await.expect("the fixture writes the format version");
    release(take(&client(fx).await, &fresh_key()).await).await;
}

/// A stored lock in format 0 is respected. If it has no TTL, a waiter gets an error with the lock's name
/// instead of waiting forever.
async fn a_lock_without_a_ttl_is_reported(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client_with(fx, &short_ttl()).await;
    let name = fx.copy_hold(&key).await.expect("the fixture stores a lock");
    assert_held(&locker, &key).await;
    let result = within("a wait for a lock without a TTL", 4 * SOON.get(), locker.lock(key.as_str())).await;
    assert_rejected(result, ErrorKind::UnsafeConfig, &name);
    fx.lose(&key).await.expect("the fixture deletes the lock");
    release(take_within(SOON.get(), &locker, &key).await).await;
}
