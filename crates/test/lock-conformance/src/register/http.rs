//! The tests for a register that uses HTTP. Each takes a new locker that is connected through a [`Gateway`].

use std::time::Duration;

use lock_core::{AnyLocker, ErrorKind};
pub use test_cluster::Gateway;

use crate::steps::*;

/// A throttled call reports the server's delay, and doesn't retry before it has passed.
pub async fn retry_after_is_passed_on(gateway: &Gateway, locks: &AnyLocker) {
    let mut response = Some(("429\r\nretry-after: 7", ""));
    gateway.set(move |_, _| response.take());
    let error = locks.try_lock(fresh_key().as_str()).await.optional().expect_err("the request was throttled");
    assert_eq!((error.kind(), error.retry_after()), (ErrorKind::Unavailable, Some(Duration::from_secs(7))));
}

/// A client leaves a connection whose server keeps failing.
pub async fn a_failing_connection_is_replaced(gateway: &Gateway, locks: &AnyLocker) {
    let mut failing: Option<usize> = None;
    gateway
        .set(move |connection, _| (*failing.get_or_insert(connection) == connection).then_some(("500", "")));
    let key = fresh_key();
    _ = locks.holder(key.as_str()).await;
    locks.holder(key.as_str()).await.expect("the second call uses another connection");
}

/// A locker that has only ever found a key held treats the rejection of its first writes as transient.
pub async fn a_standby_outlasts_rejections(gateway: &Gateway, standby: &AnyLocker, leader: &AnyLocker) {
    let key = fresh_key();
    let guard = take(leader, &key).await;
    assert_held(standby, &key).await;
    release(guard).await;
    for response in [("401", ""), ("403", ""), ("404", ""), ("400", "<Code>ExpiredToken</Code>")] {
        gateway.set(move |_, head| head.starts_with("PUT").then_some(response));
        assert_fails(response.0, standby.try_lock(key.as_str()).await, ErrorKind::Unavailable);
    }
    gateway.set(|_, _| None);
    release(acquire(standby, &key).await).await;
}
