//! Data loss: a client that was there before doesn't take a forgotten lock for a free one.

use std::time::{Duration, Instant};

use lock_core::{AnyLocker, LockGuard};

use crate::{AnyFixture, steps::*};

properties! {
    a_forgotten_lock_is_not_granted_to_a_rival [Processes, Waiting, StoppedServers, GrantsWithoutData],
}

/// After the servers have lost a lock, neither a waiter nor a client whose attempt was rejected gets the key while the
/// holder considers it held.
async fn a_forgotten_lock_is_not_granted_to_a_rival(fx: &AnyFixture) {
    let key = fresh_key();
    // This holder sends no more requests, so the servers can't tell it about the loss.
    let guard = orphan(fx, &long_ttl(), &key);
    let (rejected, waiting) = (client(fx).await, client(fx).await);
    assert_held(&rejected, &key).await;
    assert_held(&waiting, &key).await;
    let waiter = {
        let (waiting, key) = (waiting.clone(), key.clone());
        start_waiting(async move { waiting.lock(key.as_str()).await }).await
    };

    fx.lose_data(&key).await.expect("the fixture loses its data");
    tokio::join!(assert_kept_out(&rejected, &guard), assert_kept_out(&waiting, &guard));
    if waiter.is_finished() {
        let waited = waiter.await.expect("the waiter doesn't panic");
        assert!(!guard.is_held(), "{key:?} is still held, but a wait returned {waited:?}");
    }
}

/// Tries to acquire the key of `guard` until the servers respond.
async fn assert_kept_out(rival: &AnyLocker, guard: &LockGuard) {
    let key = guard.key();
    eventually("a response after the data loss", HANG_TIMEOUT.get(), || async {
        let (start, remaining) = (Instant::now(), guard.remaining());
        match rival.lock_timeout(key.as_str(), Duration::ZERO).await.optional() {
            Ok(Some(_)) => assert!(!guard.is_held(), "{key:?} has two holders"),
            Ok(None) => {}
            Err(error) if error.is_recovery_pause() => {
                let pause = start.elapsed() + error.retry_after().unwrap_or_default();
                assert!(pause >= remaining, "{key:?} is held for another {remaining:?}, but: {error}");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    })
    .await;
}
