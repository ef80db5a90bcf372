//! The blocking API: it works on any thread, and its guard waits for the release.

use std::time::Duration;

use lock_core::{
    AnyLocker, BlockingLocker, BlockingOnce, Error, ErrorKind, Leadership, Result, Run,
    blocking::BlockingGuard,
};
use tokio::{runtime, task};

use crate::{AnyFixture, agent::exiting::Scenario, steps::*};

properties! {
    blocking_calls_work_in_spawn_blocking_and_in_a_task [Waiting],
    blocking_calls_work_while_they_stall_the_lockers_runtime [Waiting],
    blocking_recipes_give_up_on_a_held_key [Waiting, Runs],
    a_blocking_campaign_publishes_its_term [Waiting],
    a_blocking_follower_sees_the_leader [Waiting, Holders],
    a_blocking_leader_rejoins_after_a_loss_until_it_is_closed [Waiting, Servers],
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

/// The `try_` methods of the blocking recipes fail with `Busy` until the guard that holds their key is dropped.
async fn blocking_recipes_give_up_on_a_held_key(fx: &AnyFixture) {
    let locks = client(fx).await.blocking();
    let calls = move || -> Result<()> {
        let (key, run, timeout) = (fresh_key(), Run::named("1"), Duration::ZERO);
        let guard = locks.try_lock_all([&key])?;
        guard.verify()?;
        assert!(locks.lock_timeout(&key, timeout).optional()?.is_none());
        assert_fails("a wait for a held key", locks.lock_all_timeout([&key], timeout), ErrorKind::Busy);
        assert!(locks.try_with_lock::<(), Error>(&key, |_| panic!("the key is held"))?.is_none());
        assert!(
            !locks.capabilities().shared || locks.lock_shared_timeout(&key, timeout).optional()?.is_none()
        );
        assert!(locks.once_timeout(&key, &run, timeout).optional()?.is_none());
        drop(guard);
        assert!(matches!(locks.try_once(&key, &run)?, BlockingOnce::Mine(_)));
        let permits = locks.permits(&key, 1);
        let permit = permits.try_acquire()?;
        assert_fails("a wait for a held permit", permits.acquire_timeout(timeout), ErrorKind::Busy);
        let permits = locks.permits(&key, 3);
        assert!(permits.try_acquire_many(3).optional()?.is_none());
        assert!(permits.acquire_many_timeout(3, timeout).optional()?.is_none());
        let rest = permits.try_acquire_many(2)?;
        assert!(rest.slots() == [1, 2] && rest.fencing_tokens().len() == 2 && !rest.wait_lost(timeout));
        permit.release().and(rest.release())
    };
    task::spawn_blocking(calls).await.expect("no panic").expect("the servers respond");
}

/// `Leadership` reports the winner of a blocking `campaign`.
async fn a_blocking_campaign_publishes_its_term(fx: &AnyFixture) {
    let (locks, leadership) = (client(fx).await.blocking(), Leadership::new());
    let calls = move || -> Result<()> {
        locks.campaign(fresh_key())?.run_and_release(|guard| {
            let _term = guard.publish_term(&leadership);
            assert_eq!(leadership.term().map(|term| term.fencing_token()), Some(guard.fencing_token()));
            Ok::<_, Error>(())
        })?;
        assert!(!leadership.is_leader(), "the leader has stepped down");
        Ok(())
    };
    task::spawn_blocking(calls).await.expect("no panic").expect("the servers respond");
}

/// A blocking watch reports a blocking leader, and then that it has stepped down.
async fn a_blocking_follower_sees_the_leader(fx: &AnyFixture) {
    let locks = client(fx).await.blocking();
    let calls = move || -> Result<()> {
        let key = fresh_key();
        let mut watch = locks.watch_holder(&key).with_interval(Duration::from_millis(10));
        let (watched, read) = locks.lead(&key, |_| (watch.changed(), locks.holder(&key)))?;
        assert!(watched?.is_some() && read?.is_some(), "the leader must be reported");
        while watch.changed()?.is_some() {}
        Ok(())
    };
    task::spawn_blocking(calls).await.expect("no panic").expect("the servers respond");
}

/// Work that returns after a loss is called again with a larger token. `close` stops the election.
async fn a_blocking_leader_rejoins_after_a_loss_until_it_is_closed(fx: &AnyFixture) {
    let locks = client_with(fx, &long_ttl().with_renew_every(TTL.get() / 5)).await.blocking();
    let fx = fx.clone();
    let calls = move || {
        let mut tokens = Vec::new();
        let result = locks.lead(fresh_key(), |guard| {
            tokens.push(guard.fencing_token());
            runtime::Handle::current().block_on(fx.lose(guard.key())).expect("the fixture deletes the lock");
            assert!(guard.wait_lost(4 * SOON.get()), "the leader must notice the loss");
            if tokens.len() == 2 {
                locks.close();
            }
        });
        assert_fails("a closed election", result, ErrorKind::Closed);
        assert!(matches!(tokens[..], [first, second] if first < second), "{tokens:?}");
    };
    task::spawn_blocking(calls).await.expect("no panic");
}

/// A process without a runtime that returns from `main` while it holds a guard leaves the key free.
async fn a_process_that_returns_with_a_guard_leaves_the_key_free(fx: &AnyFixture) {
    // A background release sometimes wins the race against the exit, so one run would prove little.
    Scenario::BlockingGuard.assert_leaves_the_keys_free(fx, 3).await;
}

fn take_turns(holder: &BlockingLocker, other: &BlockingLocker) -> Result<()> {
    let key = fresh_key();
    drop(holder.lock(&key)?);
    let guard: BlockingGuard = other.try_lock(&key)?;
    guard.verify()?;
    assert_fails("a wait for a held key", holder.lock_timeout(&key, TTL.get() / 10), ErrorKind::Busy);
    guard.release()?;
    holder.with_lock(&key, |_| {
        assert!(other.try_lock(&key).optional()?.is_none(), "{key:?} must be held during the work");
        Ok(())
    })
}
