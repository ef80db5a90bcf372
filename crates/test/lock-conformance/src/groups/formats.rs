//! Formats: what is kept on servers is documented, later formats are refused, and earlier ones understood.

use std::time::Duration;

use lock_core::ErrorKind;
use test_cluster::given::Front;
use tokio::time;

use crate::{AnyFixture, format::compare, steps::*};

properties! {
    all_that_is_kept_is_documented [Formats, Waiting, StoppedServers],
    a_later_format_is_refused [Formats, StoppedServers],
    a_hold_that_nothing_ends_is_named [Formats, Waiting],
}

/// After runs, evictions, refusals and waits, the page on formats has all that is there, and all that it has is there.
async fn all_that_is_kept_is_documented(fx: &AnyFixture) {
    const KEY: &str = "orders/42";
    let (locker, named) = (client(fx).await, client_with(fx, &patient().with_name("billing")).await);
    // An undo leaves a mark on some servers.
    let _ = time::timeout(Duration::from_micros(100), locker.try_lock(KEY)).await;
    if locker.capabilities().runs {
        do_run(&locker, KEY, "1").await;
    }
    acquire_and_evict(&named, KEY).await;
    let guard = named.lock(KEY).await.expect("the key is free");
    let waiting = wait(&locker, KEY);
    let address = fx.address().expect("servers have an address");
    let prefix = Front::parts(&address).0;
    eventually("what the page lists", 2 * SOON.get(), || async {
        let kept = fx.dump().await.map_err(|error| format!("{error:#}"))?;
        let kept: Vec<_> =
            kept.into_iter().map(|(name, value)| (name.replace(prefix, "lock"), value)).collect();
        compare(fx.format.unwrap_or_default(), &kept, &["undone", "<lease>"])
    })
    .await;
    release(guard).await;
    release(served(waiting).await).await;
}

/// Whoever meets the number of a later format is told so, and no number means the present one.
async fn a_later_format_is_refused(fx: &AnyFixture) {
    fx.set_format(2).await.expect("the fixture writes the number");
    assert_rejected(fx.locker(&patient()).await, ErrorKind::UnsafeConfig, "format \"2\"");
    fx.set_format(1).await.expect("the fixture writes the number");
    release(take(&client(fx).await, &fresh_key()).await).await;
}

/// A hold of an earlier version counts. If nothing ends it, those who would wait for ever are told its name.
async fn a_hold_that_nothing_ends_is_named(fx: &AnyFixture) {
    let (key, locker) = (fresh_key(), client_with(fx, &brief()).await);
    let name = fx.copy_hold(&key).await.expect("the fixture makes a hold");
    assert_held(&locker, &key).await;
    let refused = within("a wait that would never end", 4 * SOON.get(), locker.lock(key.as_str())).await;
    assert_rejected(refused, ErrorKind::UnsafeConfig, &name);
    fx.lose(&key).await.expect("the fixture loses a key");
    release(take_within(SOON.get(), &locker, &key).await).await;
}
