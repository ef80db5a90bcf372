//! Busy keys: `try_lock` reports a held key immediately, and not as an error.

use crate::{AnyFixture, steps::*};

properties! {
    try_lock_returns_none_for_a_held_key,
    try_lock_does_not_wait,
    rejected_attempts_leave_nothing,
}

/// `try_lock` returns `Ok(None)` if another client holds the key. This is checked in both directions.
async fn try_lock_returns_none_for_a_held_key(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let other = client(fx).await;
    for (holder, contender) in [(&locker, &other), (&other, &locker)] {
        let guard = take(holder, &key).await;
        let attempt = contender.try_lock(key.as_str()).await;
        assert!(
            matches!(attempt, Ok(None)),
            "an attempt on a held key must return Ok(None); it returned {attempt:?}"
        );
        release(guard).await;
    }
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
