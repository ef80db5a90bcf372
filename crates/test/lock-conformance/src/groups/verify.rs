//! `LockGuard::verify`: checking with the servers whether a lock is still held.

use lock_core::ErrorKind;

use crate::{AnyFixture, steps::*};

properties! {
    verify_reports_a_loss [Servers],
    verify_without_a_response_leaves_the_lock_held [Servers, PausedServers],
}

/// If the lock was deleted or has another holder, `verify` fails as `Lost`, and the guard reports the loss too.
async fn verify_reports_a_loss(fx: &AnyFixture) {
    for has_successor in [false, true] {
        let key = fresh_key();
        let locker = client(fx).await;
        let other = client(fx).await;
        let guard = take(&locker, &key).await;
        fx.lose(&key).await.expect("the fixture deletes the lock");
        let successor = if has_successor { Some(take(&other, &key).await) } else { None };
        assert_fails("verify after the loss", guard.verify().await, ErrorKind::Lost);
        assert!(!guard.is_held(), "after verify has reported the loss, the lock is not held");
        within("lost() after verify has reported the loss", SOON.get(), guard.lost()).await;
        drop(successor);
    }
}

/// If the servers don't respond, `verify` fails as `Unavailable`, and the lock stays held.
async fn verify_without_a_response_leaves_the_lock_held(fx: &AnyFixture) {
    let guard = take(&client(fx).await, &fresh_key()).await;
    fx.pause().await.expect("the fixture pauses its servers");
    let verified = within("verify on paused servers", 2 * SOON.get(), guard.verify()).await;
    assert_fails("verify on paused servers", verified, ErrorKind::Unavailable);
    assert!(guard.is_held(), "the lock must survive a verify without a response: {:?}", guard.loss_reason());
    fx.resume().await.expect("the fixture resumes its servers");
    guard.verify().await.expect("the lock is still held after the servers resume");
    release(guard).await;
}
