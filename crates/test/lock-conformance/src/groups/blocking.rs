//! The blocking API: it works on any thread, and its guard waits for the release.

use lock_core::{AnyLocker, BlockingGuard, BlockingLocker, ErrorKind, Result};
use tokio::{runtime, task};

use crate::{AnyFixture, agent::exiting::Scenario, steps::*};

properties! {
    blocking_calls_work_in_spawn_blocking_and_in_a_task [Waiting],
    blocking_calls_work_while_they_stall_the_lockers_runtime [Waiting],
    a_process_that_returns_with_a_guard_leaves_the_key_free [Waiting, Processes],
}

/// Blocking calls work inside `spawn_blocking`, and inside a task of a multi-threaded runtime.
async fn blocking_calls_work_in_spawn_blocking_and_in_a_task(fx: &AnyFixture) {
    let (holder, other) = (client(fx).await.blocking(), client(fx).await.blocking());
    let calls = move || take_turns(&holder, &other);
    task::spawn_blocking(calls.clone()).await.expect("no panic").expect("the calls in spawn_blocking");
    task::spawn(async move { calls() }).await.expect("no panic").expect("the calls in a task");
}

/// Blocking calls don't depend on the single-threaded runtime that they block, even if the locker was created there.
async fn blocking_calls_work_while_they_stall_the_lockers_runtime(fx: &AnyFixture) {
    let fx = fx.clone();
    let calls = async move {
        let (holder, other): (AnyLocker, AnyLocker) = (client(&fx).await, client(&fx).await);
        // Some backends now open a connection in this runtime.
        release(take(&holder, &fresh_key()).await).await;
        take_turns(&holder.blocking(), &other.blocking())
    };
    let run =
        || runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(calls);
    task::spawn_blocking(run).await.expect("no panic").expect("the calls in a single-threaded runtime");
}

/// A process without a runtime that returns from `main` while it holds a guard leaves the key free.
async fn a_process_that_returns_with_a_guard_leaves_the_key_free(fx: &AnyFixture) {
    Scenario::BlockingGuard.assert_leaves_the_key_free(fx).await;
}

fn take_turns(holder: &BlockingLocker, other: &BlockingLocker) -> Result<()> {
    let key = fresh_key();
    drop(holder.lock(&key)?);
    let guard: BlockingGuard = other.try_lock(&key)?.expect("dropping a guard must wait for the release");
    guard.verify()?;
    assert_fails("a wait for a held key", holder.lock_timeout(&key, TTL.get() / 10), ErrorKind::Busy);
    guard.release()?;
    holder.with_lock(&key, |_| {
        assert!(other.try_lock(&key)?.is_none(), "{key:?} must be held during the work");
        Ok(())
    })
}
