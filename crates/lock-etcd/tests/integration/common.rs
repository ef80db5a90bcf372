//! What these tests have in common.

pub(crate) use std::{
    future::Future,
    pin::{Pin, pin},
    task::{Context as Polled, Poll, Waker},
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
pub(crate) use lock_etcd::{ErrorKind, EtcdLocker, LockGuard, Options, Target};
pub(crate) use test_cluster::{
    Behaviour::{Delay, Pass, Stall},
    Direction::{ToClient, ToServer},
    Etcd, EtcdBuilder, EtcdCluster, Proxy, Scaled, scaled,
};
pub(crate) use tokio::{runtime, time};

/// As short as etcd keeps a lease by default.
pub(crate) const TTL: Scaled = Scaled::from_secs(2);

/// A lease so long that neither a renewal nor its end falls into the test.
pub(crate) fn long() -> Options {
    Options::default().with_ttl(Duration::from_secs(600))
}

/// Long leases, and requests that give up within a test. A silent endpoint takes more than half of that time. The rest
/// must do for a busy machine, on which the tests share one background thread.
pub(crate) fn impatient() -> Options {
    long().with_request_timeout(scaled(Duration::from_secs(6)))
}

/// A lease, and requests, that outlast what a busy machine needs.
pub(crate) fn patient() -> Options {
    Options::default()
        .with_ttl(scaled(Duration::from_secs(30)))
        .with_request_timeout(scaled(Duration::from_secs(5)))
}

pub(crate) async fn connect(endpoints: impl ToString, options: Options) -> lock_etcd::Result<EtcdLocker> {
    EtcdLocker::connect(endpoints.to_string(), options).await
}

/// A cluster in which a member that a busy machine holds up for a second causes no election.
pub(crate) fn steady() -> EtcdBuilder {
    Etcd::builder().flag("--election-timeout=1500")
}

/// An etcd, a proxy before it, and a locker behind the proxy.
pub(crate) async fn proxied(options: Options) -> Result<(Etcd, Proxy, EtcdLocker)> {
    let etcd = Etcd::start()?;
    let proxy = Proxy::start(etcd.address())?;
    let locks = connect(proxy.address(), options).await?;
    Ok((etcd, proxy, locks))
}

/// Asks until the answer is yes.
pub(crate) async fn until<F: Future<Output = Result<()>>>(what: &str, probe: impl FnMut() -> F) {
    eventually(what, HANG_TIMEOUT.get(), probe).await;
}

/// Waits until a lock can be had, and gives it back.
pub(crate) async fn usable(locks: &EtcdLocker, key: &str) {
    until("a lock", || async { Ok(locks.lock(key).await?.release().await?) }).await;
}

/// Starts to wait for `key`, and returns once there are `before` entries before its own.
pub(crate) async fn waiter(locks: &EtcdLocker, key: &str, before: usize) -> Waiter {
    let waiter = wait(locks, key);
    queue_is(locks, key, before + 1).await;
    waiter
}

pub(crate) async fn queue_is(locks: &EtcdLocker, key: &str, length: usize) {
    until("the queue", || async {
        let queue = locks.queue(key).await?;
        ensure!(queue.len() == length, "the queue of {key} is {queue:?}, not of length {length}");
        Ok(())
    })
    .await;
}

/// Waits until so many watches are there.
pub(crate) async fn watched(etcd: &Etcd, watches: u64) {
    becomes("watches", watches, || etcd.watches()).await;
}

/// Ends the session of the first in the queue of `key`, as an operator would.
pub(crate) async fn revoke(etcd: &Etcd, locks: &EtcdLocker, key: &str) -> Result<()> {
    etcd.revoke(locks.queue(key).await?.first().context("nobody is there")?.lease)
}

/// Says that the database is full, by `ACTIVATE`, or that there is space again, by `DEACTIVATE`.
pub(crate) fn set_no_space(etcd: &Etcd, action: &str) -> Result<()> {
    let body = format!(r#"{{"action": "{action}", "memberID": "1", "alarm": "NOSPACE"}}"#);
    etcd.call("/v3/maintenance/alarm", &body).map(|_| ())
}

/// Does `work`, of which all first requests come before any answer.
pub(crate) async fn at_once<T>(etcd: &Etcd, work: impl Future<Output = T>) -> Result<T> {
    lock_conformance::run_concurrently(|| etcd.pause(), || etcd.resume(), work).await
}

/// Polls `future` once, without a waker that would have it polled again.
pub(crate) fn poll_once<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Polled::from_waker(Waker::noop()))
}
