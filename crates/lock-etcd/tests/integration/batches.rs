//! Many claims at once go in few requests, and fail or succeed each by itself.

use crate::common::*;

const CLAIMS: usize = 200;

/// As many requests as may serve that many claims.
const FEW: u64 = CLAIMS as u64 / 4;

fn keys() -> impl Iterator<Item = String> {
    (0..CLAIMS).map(|number| format!("orders/{number}"))
}

/// Acquires all keys at once.
async fn lock_all(locks: &EtcdLocker) -> Vec<lock_etcd::Result<LockGuard>> {
    join_all(keys().map(async |key| locks.lock(&key).await)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_locks_cost_few_requests() -> Result<()> {
    let etcd = Etcd::start()?;
    let locks = connect(etcd.url(), patient()).await?;
    let before = etcd.requests()?;
    let guards = at_once(&etcd, lock_all(&locks)).await?.into_iter().collect::<Result<Vec<_>, _>>()?;
    let held = etcd.requests()?;
    at_once(&etcd, try_join_all(guards.into_iter().map(LockGuard::release))).await??;
    let (acquires, releases) = (held - before, etcd.requests()? - held);
    ensure!(acquires < FEW && releases < FEW, "{acquires} requests to acquire, {releases} to release");
    queue_is(&locks, "orders/7", 0).await;
    Ok(())
}

/// etcd refuses a request as a whole if one part of it cannot be done.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_refusal_names_its_key() -> Result<()> {
    let etcd = Etcd::start()?;
    let locks = connect(etcd.url(), patient()).await?;
    set_no_space(&etcd, "ACTIVATE")?;
    for (refused, key) in lock_all(&locks).await.into_iter().zip(keys()) {
        assert_rejected(refused, ErrorKind::Unavailable, &format!("{key:?}"));
    }
    set_no_space(&etcd, "DEACTIVATE")
}

/// `--max-txn-ops` is 128 unless an operator changed it. And the session of the first may be over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_transactions_and_new_sessions_suffice() -> Result<()> {
    let etcd = Etcd::builder().flag("--max-txn-ops=32").start()?;
    let locks = connect(etcd.url(), patient()).await?;
    let _lost = locks.lock("a").await?;
    revoke(&etcd, &locks, "a").await?;
    let guards = lock_all(&locks).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    try_join_all(guards.into_iter().map(LockGuard::release)).await?;
    Ok(())
}

/// A slow network, so that all who acquire do so in the session that is over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_session_fails_no_caller() -> Result<()> {
    // A member that a busy machine takes for dead costs no leader.
    let cluster = Etcd::builder().flag("--election-timeout=5000").start_cluster(3)?;
    let proxies = cluster.addresses().into_iter().map(Proxy::start).collect::<Result<Vec<_>>>()?;
    let endpoints: Vec<_> = proxies.iter().map(|proxy| proxy.address().to_string()).collect();
    let connections = || proxies.iter().map(Proxy::connections).sum::<u64>();
    let locks = connect(endpoints.join(","), long()).await?;
    locks.lock("a").await?.release().await?;
    for late in [0, 0, 20].map(Duration::from_millis) {
        let guard = locks.lock("a").await?;
        let before = connections();
        for proxy in &proxies {
            proxy.set(ToServer, Delay(late));
            proxy.set(ToClient, Delay(late));
        }
        revoke(&cluster[0], &locks, "a").await?;
        // Those who do not know yet that the session is over are told so by the servers.
        let tried = join_all(keys().map(async |key| locks.try_lock(&key).await)).await;
        let failed: Vec<_> = tried.iter().filter_map(|tried| tried.as_ref().err()).collect();
        ensure!(failed.is_empty(), "{} of {CLAIMS} failed: {:?}", failed.len(), failed.first());
        soon("the loss", guard.lost()).await;
        assert_eq!(connections(), before, "every endpoint is healthy");
        try_join_all(tried.into_iter().flatten().flatten().map(LockGuard::release)).await?;
    }
    Ok(())
}
