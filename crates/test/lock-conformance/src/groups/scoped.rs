//! Scoped locking: `with_lock` always releases, and `lock_timeout` reports a timeout as an error.

use std::future;

use lock_core::{ErrorKind, LockGuard, Result};
use tokio::sync::Notify;

use crate::{AnyFixture, agent::exiting::Scenario, steps::*};

properties! {
    with_lock_holds_the_key_only_during_the_work [Waiting],
    with_lock_cancels_the_work_when_the_lock_is_lost [Waiting, Servers],
    a_process_whose_work_fails_leaves_the_key_free [Waiting, Processes],
    lock_timeout_fails_as_busy_while_the_key_is_held [Waiting],
}

/// The key is held while the work runs, and is free as soon as `with_lock` returns the work's error.
async fn with_lock_holds_the_key_only_during_the_work(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let work = async |_: &LockGuard| {
        assert_held(&other, &key).await;
        anyhow::bail!("the work failed")
    };
    let failed: anyhow::Result<()> = holder.with_lock(&key, work).await;
    assert_eq!(failed.expect_err("the work fails").to_string(), "the work failed");
    release(take(&other, &key).await).await;
}

/// Work that is running when the lock is lost is cancelled, and `with_lock` fails as `Lost`.
async fn with_lock_cancels_the_work_when_the_lock_is_lost(fx: &AnyFixture) {
    let key = fresh_key();
    let started = Notify::new();
    let locker = client_with(fx, &long_ttl().with_renew_every(TTL.get() / 5)).await;
    let running = locker.with_lock(&key, async |_| {
        started.notify_one();
        future::pending::<Result<()>>().await
    });
    let delete_lock = async {
        started.notified().await;
        fx.lose(&key).await
    };
    let both = async { tokio::join!(running, delete_lock) };
    let (outcome, lost) = within("work whose lock is lost", 4 * SOON.get(), both).await;
    lost.expect("the fixture deletes the lock");
    assert_fails("work whose lock is lost", outcome, ErrorKind::Lost);
}

/// A process that exits because its work failed inside `with_lock` leaves the key free.
async fn a_process_whose_work_fails_leaves_the_key_free(fx: &AnyFixture) {
    Scenario::FailingWork.assert_leaves_the_key_free(fx).await;
}

/// `lock_timeout` fails as `Busy` while the key is held, and acquires the key once it is free.
async fn lock_timeout_fails_as_busy_while_the_key_is_held(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let guard = take(&holder, &key).await;
    let timed_out = within("a short wait", SOON.get(), other.lock_timeout(&key, TTL.get() / 10)).await;
    let error = assert_fails("a wait for a held key", timed_out, ErrorKind::Busy);
    assert_eq!(error.key(), Some(&key), "the error must include the key");
    release(guard).await;
    release(other.lock_timeout(&key, SOON.get()).await.expect("the key was released")).await;
}
