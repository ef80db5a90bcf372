//! `LockGuard::run`: the work is cancelled when the lock is lost.

use std::{
    future,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use lock_core::{ErrorKind, backend::BootInstant};
use test_cluster::timing::TIMED_OUT;
use tokio::{task, time};

use crate::{AnyFixture, steps::*};

properties! {
    run_returns_what_the_work_returns,
    run_stops_the_work_on_loss [Servers],
    run_starts_nothing_after_a_loss [Servers],
    a_dropped_run_leaves_the_lock_held,
}

/// As long as the lock is held, `run` returns the output of the work.
async fn run_returns_what_the_work_returns(fx: &AnyFixture) {
    let guard = take(&client(fx).await, &fresh_key()).await;
    let work = async {
        task::yield_now().await;
        42
    };
    assert_eq!(guard.run(work).await.expect("the lock is held"), 42, "run must return the output");
    release(guard).await;
}

/// Work that is running when the lock is lost is cancelled, and `run` fails as `Lost`.
async fn run_stops_the_work_on_loss(fx: &AnyFixture) {
    let locker = client_with(fx, &long_ttl().with_renew_every(TTL.get() / 5)).await;
    let guard = take(&locker, &fresh_key()).await;
    let dropped = AtomicBool::new(false);
    let work = async {
        let _set = SetOnDrop(&dropped);
        future::pending::<()>().await;
    };
    let running = async { (guard.run(work).await, BootInstant::now()) };
    // The fixture can take a while, for example if it waits for a shard slot to migrate.
    let delete_lock = async {
        fx.lose(guard.key()).await.expect("the fixture deletes the lock");
        BootInstant::now()
    };
    let both = async { tokio::join!(running, delete_lock) };
    let ((outcome, returned_at), lost_at) =
        within("run of work whose lock is lost", 4 * SOON.get(), both).await;
    assert!(
        returned_at.since(lost_at) < GRACE.get(),
        "{TIMED_OUT} run must return soon after the loss; it took {:?}",
        returned_at.since(lost_at)
    );
    assert_fails("run", outcome, ErrorKind::Lost);
    assert!(dropped.load(Ordering::SeqCst), "the work must be dropped when its lock is lost");
}

/// `run` on a lost lock fails as `Lost` without polling the work.
async fn run_starts_nothing_after_a_loss(fx: &AnyFixture) {
    let locker = client_with(fx, &long_ttl().with_renew_every(TTL.get() / 5)).await;
    let guard = take(&locker, &fresh_key()).await;
    fx.lose(guard.key()).await.expect("the fixture deletes the lock");
    within("the loss of a deleted lock", GRACE.get(), guard.lost()).await;
    let outcome = guard.run(async { panic!("the work must not start after the loss") }).await;
    assert_fails::<()>("run after the loss", outcome, ErrorKind::Lost);
}

/// Dropping `run` drops the work and leaves the lock held.
async fn a_dropped_run_leaves_the_lock_held(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let guard = take(&holder, &key).await;
    let result = time::timeout(Duration::from_millis(20), guard.run(future::pending::<()>())).await;
    assert!(result.is_err(), "the work never completes, but run returned {result:?}");
    assert!(guard.is_held(), "the lock must be held after run was dropped");
    assert_held(&other, &key).await;
    release(guard).await;
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
