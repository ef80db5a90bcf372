//! Concurrent claims are batched into few requests, but succeed or fail individually.

use crate::common::*;

const CLAIMS: usize = 200;

/// The number of requests that must be sufficient for all claims.
const MAX_REQUESTS: u64 = CLAIMS as u64 / 4;

fn keys() -> impl Iterator<Item = String> {
    (0..CLAIMS).map(|number| format!("orders/{number}"))
}

/// Acquires all keys concurrently.
async fn lock_all(locks: &EtcdLocker) -> Vec<lock_etcd::Result<LockGuard>> {
    join_all(keys().map(async |key| locks.lock(&key).await)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_locks_cost_few_requests() -> Result<()> {
    let etcd = Etcd::start()?;
    let locks = connect(etcd.url(), generous_timeouts()).await?;
    let before = etcd.requests()?;
    let guards =
        run_concurrently(&etcd, lock_all(&locks)).await?.into_iter().collect::<Result<Vec<_>, _>>()?;
    let held = etcd.requests()?;
    run_concurrently(&etcd, try_join_all(guards.into_iter().map(LockGuard::release))).await??;
    let acquires = held - before;
    let releases = etcd.requests()? - held;
    ensure!(
        acquires < MAX_REQUESTS && releases < MAX_REQUESTS,
        "{acquires} requests to acquire, {releases} to release"
    );
    wait_for_queue_len(&locks, "orders/7", 0).await;
    Ok(())
}

/// etcd rejects a whole request if any part of it fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_error_of_a_rejected_batch_has_its_own_key() -> Result<()> {
    let etcd = Etcd::start()?;
    let locks = connect(etcd.url(), generous_timeouts()).await?;
    set_no_space(&etcd, "ACTIVATE")?;
    let attempts = join_all(keys().map(async |key| locks.try_lock(&key).await.optional())).await;
    for (rejected, key) in attempts.into_iter().zip(keys()) {
        assert_rejected(rejected, ErrorKind::Unavailable, &format!("{key:?}"));
    }
    set_no_space(&etcd, "DEACTIVATE")
}

/// An operator can lower `--max-txn-ops` from its default of 128. The first batch also finds its session revoked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_work_with_low_max_txn_ops_and_a_revoked_session() -> Result<()> {
    let etcd = Etcd::builder().flag("--max-txn-ops=32").start()?;
    let locks = connect(etcd.url(), generous_timeouts().with_recovery_pause(false)).await?;
    let _lost = locks.lock("a").await?;
    revoke(&etcd, &locks, "a").await?;
    let guards = lock_all(&locks).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    try_join_all(guards.into_iter().map(LockGuard::release)).await?;
    Ok(())
}

/// The network is slow, so that all acquires start in the revoked session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_acquires_succeed_after_the_session_is_revoked() -> Result<()> {
    // The long election timeout prevents a leader change on a busy machine.
    let cluster = Etcd::builder().flag("--election-timeout=5000").start_cluster(3)?;
    let proxies = cluster.addresses().into_iter().map(Proxy::start).collect::<Result<Vec<_>>>()?;
    let endpoints: Vec<_> = proxies.iter().map(|proxy| proxy.address().to_string()).collect();
    let connections = || proxies.iter().map(Proxy::connections).sum::<u64>();
    let locks = connect(endpoints.join(","), long_ttl().with_recovery_pause(false)).await?;
    locks.lock("a").await?.release().await?;
    for delay in [0, 0, 20].map(Duration::from_millis) {
        let guard = locks.lock("a").await?;
        let before = connections();
        for proxy in &proxies {
            proxy.set(ToServer, Delay(delay));
            proxy.set(ToClient, Delay(delay));
        }
        revoke(&cluster[0], &locks, "a").await?;
        // Callers that haven't detected the revocation yet learn about it from the server's response.
        let result = join_all(keys().map(async |key| locks.try_lock(&key).await.optional())).await;
        let failed: Vec<_> = result.iter().filter_map(|result| result.as_ref().err()).collect();
        ensure!(failed.is_empty(), "{} of {CLAIMS} failed: {:?}", failed.len(), failed.first());
        soon("the loss", guard.lost()).await;
        assert_eq!(connections(), before, "every endpoint is healthy");
        try_join_all(result.into_iter().flatten().flatten().map(LockGuard::release)).await?;
    }
    Ok(())
}
