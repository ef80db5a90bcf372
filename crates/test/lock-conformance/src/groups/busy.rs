//! Busy keys: a call that doesn't get its lock fails with `Busy`, so that `?` can't continue without the lock.

use std::time::Duration;

use lock_core::{Effect, ErrorKind, Key, Result, Run};

use crate::{AnyFixture, form::Form, log, steps::*};

properties! {
    try_lock_fails_with_busy_for_a_held_key,
    every_form_fails_with_busy_for_a_held_key [Waiting],
    try_lock_does_not_wait,
    rejected_attempts_leave_nothing,
}

fn assert_busy<T>(call: &str, result: Result<T>, key: &Key) {
    let result = result.map(drop);
    let error = result.as_ref().err().map(|error| (error.kind(), error.key(), error.effect()));
    let expected = Some((ErrorKind::Busy, Some(key), Effect::None));
    assert_eq!(error, expected, "{call} must fail with Busy for {key:?}; it returned {result:?}");
}

/// `try_lock` fails with `Busy` if another client holds the key. This is checked in both directions.
async fn try_lock_fails_with_busy_for_a_held_key(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let other = client(fx).await;
    for (holder, contender) in [(&locker, &other), (&other, &locker)] {
        let guard = take(holder, &key).await;
        assert_busy("try_lock", contender.try_lock(&key).await, &key);
        release(guard).await;
    }
}

/// The forms that don't wait and those with a timeout all fail with `Busy`, which logs no warning.
async fn every_form_fails_with_busy_for_a_held_key(fx: &AnyFixture) {
    let (key, run, short) = (fresh_key(), Run::named("1"), Duration::from_millis(20));
    let (holder, locks) = (client(fx).await, client(fx).await);
    let held = [take(&holder, &key).await, take(&holder, &Form::Permit.keys(&key)[0]).await];
    let (one, two) = (locks.permits(&key, 1), locks.permits(&key, 2));
    assert_busy("lock_timeout", locks.lock_timeout(&key, short).await, &key);
    assert_busy("try_lock_all", locks.try_lock_all([&key]).await, &key);
    assert_busy("lock_all_timeout", locks.lock_all_timeout([&key], short).await, &key);
    assert_busy("try_acquire", one.try_acquire().await, &key);
    assert_busy("acquire_timeout", one.acquire_timeout(short).await, &key);
    assert_busy("try_acquire_many", two.try_acquire_many(2).await, &key);
    assert_busy("acquire_many_timeout", two.acquire_many_timeout(2, short).await, &key);
    if fx.capabilities.shared {
        assert_busy("try_lock_shared", locks.try_lock_shared(&key).await, &key);
        assert_busy("lock_shared_timeout", locks.lock_shared_timeout(&key, short).await, &key);
    }
    if fx.capabilities.runs {
        assert_busy("try_once", locks.try_once(&key, &run).await, &key);
        assert_busy("once_timeout", locks.once_timeout(&key, &run, short).await, &key);
    }
    assert_eq!(log::warnings_containing(key.as_str()), [""; 0]);

    drop(held);
    let permits = two.acquire_many_timeout(2, HANG_TIMEOUT.get()).await;
    assert_eq!(permits.expect("both permits become free").slots(), [0, 1]);
}

/// `try_lock` on a held key returns long before the holder's lease could expire.
async fn try_lock_does_not_wait(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let guard = take(&holder, &key).await;
    within("an attempt on a held key", SOON.get(), assert_held(&other, &key)).await;
    release(guard).await;
}

/// Attempts on a held key don't leave anything behind on the servers.
async fn rejected_attempts_leave_nothing(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let guard = take(&holder, &key).await;
    let before = traces(fx, &key).await;
    for _ in 0..20 {
        assert_held(&other, &key).await;
    }
    let after = traces(fx, &key).await;
    assert_eq!(after, before, "rejected attempts must not change the number of traces");
    release(guard).await;
    release(take(&other, &key).await).await;
}
