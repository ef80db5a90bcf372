//! Helpers for the integration tests.

pub(crate) use std::{
    future::Future,
    pin::{Pin, pin},
    task::{Context as TaskContext, Poll, Waker},
    thread,
    time::Duration,
};

pub(crate) use anyhow::{Context, Result, ensure};
pub(crate) use futures_util::future::{join_all, try_join_all};
pub(crate) use lock_conformance::{
    HANG_TIMEOUT, Waiter, assert_handoff, assert_rejected, becomes, eventually, log, options_with_ttl,
    served, soon, wait,
};
pub(crate) use lock_core::backend::{Effect, with_background};
pub(crate) use lock_etcd::{ErrorKind, EtcdLocker, LockGuard, OptionalExt, Options, Target};
pub(crate) use test_cluster::{
    Behaviour::{Delay, Pass, Stall},
    Direction::{ToClient, ToServer},
    Etcd, EtcdBuilder, EtcdCluster, Proxy, Scaled, scaled,
};
pub(crate) use tokio::{runtime, time};

/// The shortest TTL that etcd grants by default.
pub(crate) const TTL: Scaled = Scaled::from_secs(2);

/// Returns options whose lease is neither renewed nor expires during a test.
pub(crate) fn long_ttl() -> Options {
    Options::default().with_ttl(Duration::from_secs(600))
}

/// Returns options with a long TTL, whose requests time out during a test. An unresponsive endpoint uses up more than
/// half of the timeout. The rest must be enough for a busy machine, where all tests share one background thread.
pub(crate) fn short_timeout() -> Options {
    long_ttl().with_request_timeout(scaled(Duration::from_secs(6)))
}

/// Returns options whose TTL and request timeout are long enough for a busy machine.
pub(crate) fn generous_timeouts() -> Options {
    Options::default()
        .with_ttl(scaled(Duration::from_secs(30)))
        .with_request_timeout(scaled(Duration::from_secs(5)))
}

/// Returns options that renew early, but leave a busy machine enough time to check a password.
pub(crate) fn frequent_renewals() -> Options {
    Options::default()
        .with_ttl(scaled(Duration::from_secs(10)))
        .with_request_timeout(scaled(Duration::from_secs(3)))
}

pub(crate) async fn connect(endpoints: impl ToString, options: Options) -> lock_etcd::Result<EtcdLocker> {
    log::capture();
    EtcdLocker::connect(endpoints.to_string(), options).await
}

/// Configures a cluster that doesn't start an election if a member stalls for a second.
pub(crate) fn stable_cluster() -> EtcdBuilder {
    Etcd::builder().flag("--election-timeout=1500")
}

/// Starts a server, and connects a locker to it through a proxy.
pub(crate) async fn proxied(options: Options) -> Result<(Etcd, Proxy, EtcdLocker)> {
    let etcd = Etcd::start()?;
    let proxy = Proxy::start(etcd.address())?;
    let locks = connect(proxy.address(), options).await?;
    Ok((etcd, proxy, locks))
}

/// Retries `probe` until it succeeds.
pub(crate) async fn until<F: Future<Output = Result<()>>>(what: &str, probe: impl FnMut() -> F) {
    eventually(what, HANG_TIMEOUT.get(), probe).await;
}

/// Waits until `key` can be acquired, and releases it.
pub(crate) async fn assert_usable(locks: &EtcdLocker, key: &str) {
    until("a lock", || async { Ok(locks.lock(key).await?.release().await?) }).await;
}

/// Starts to wait for `key`, and returns once there are `before` entries before its own.
pub(crate) async fn waiter(locks: &EtcdLocker, key: &str, before: usize) -> Waiter {
    let waiter = wait(locks, key);
    wait_for_queue_len(locks, key, before + 1).await;
    waiter
}

pub(crate) async fn wait_for_queue_len(locks: &EtcdLocker, key: &str, length: usize) {
    until("the queue", || async {
        let queue = locks.queue(key).await?;
        ensure!(queue.len() == length, "the queue of {key} is {queue:?}, not of length {length}");
        Ok(())
    })
    .await;
}

/// Waits until the server has this number of watches.
pub(crate) async fn wait_for_watches(etcd: &Etcd, watches: u64) {
    becomes("watches", watches, || etcd.watches()).await;
}

/// Waits until each session has been renewed, and expects that none is lost.
pub(crate) async fn wait_for_renewals(guards: &[LockGuard]) {
    let mut min_remaining: Vec<_> = guards.iter().map(LockGuard::remaining).collect();
    becomes("sessions that were renewed", (guards.len(), 0), || {
        let mut is_renewed = 0;
        for (guard, min_remaining) in guards.iter().zip(&mut min_remaining) {
            let remaining = guard.remaining();
            // Zero marks a session that has been renewed at least once.
            if remaining > *min_remaining {
                *min_remaining = Duration::ZERO;
            }
            is_renewed += usize::from(min_remaining.is_zero());
            *min_remaining = remaining.min(*min_remaining);
        }
        Ok((is_renewed, guards.iter().filter(|guard| !guard.is_held()).count()))
    })
    .await;
}

/// Stops `follower` from applying writes. `locks` must be connected to another member.
pub(crate) async fn stall_follower(cluster: &EtcdCluster, follower: usize, locks: &EtcdLocker) -> Result<()> {
    cluster.peer_proxy(follower).context("peers connect through proxies")?.set(ToClient, Stall);
    // The leader stops sending writes to a follower that hasn't acknowledged 512 messages.
    for _ in 0..256 {
        locks.lock("filler").await?.release().await?;
    }
    Ok(())
}

/// Revokes the session of the first entry in the queue of `key`, as an operator would.
pub(crate) async fn revoke(etcd: &Etcd, locks: &EtcdLocker, key: &str) -> Result<()> {
    etcd.revoke(locks.queue(key).await?.first().context("the queue is empty")?.lease)
}

/// Raises (`ACTIVATE`) or clears (`DEACTIVATE`) the alarm for a full database.
pub(crate) fn set_no_space(etcd: &Etcd, action: &str) -> Result<()> {
    let body = format!(r#"{{"action": "{action}", "memberID": "1", "alarm": "NOSPACE"}}"#);
    etcd.call("/v3/maintenance/alarm", &body).map(|_| ())
}

/// Runs `work` so that all of its initial requests are sent before any response arrives.
pub(crate) async fn run_concurrently<T>(etcd: &Etcd, work: impl Future<Output = T>) -> Result<T> {
    lock_conformance::run_concurrently(|| etcd.pause(), || etcd.resume(), work).await
}

/// Polls `future` once, with a waker that does nothing.
pub(crate) fn poll_once<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut TaskContext::from_waker(Waker::noop()))
}
