//! Many clients that contend for one lock: split votes, cancelled acquires, and the load that they cause.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use test_cluster::{scaled, timing::TIMED_OUT};
use tokio::{sync::Barrier, task::JoinSet};

use crate::common::*;

/// Starts contenders that each acquire the lock ten times. Returns a future for their combined result.
pub(crate) async fn take_turns(
    cluster: &Cluster,
    contenders: u64,
) -> Result<impl Future<Output = Result<()>>> {
    let holders = Arc::new(AtomicU64::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..contenders {
        let locks = cluster.locker(short_timeouts()).await?;
        let holders = Arc::clone(&holders);
        tasks.spawn(async move {
            let mut newest = 0;
            for _ in 0..10 {
                let guard = locks.lock(KEY).await?;
                assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0, "two clients hold the lock");
                assert!(guard.fencing_token().get() > newest, "tokens must increase");
                newest = guard.fencing_token().get();
                tokio::task::yield_now().await;
                holders.fetch_sub(1, Ordering::SeqCst);
                guard.release().await?;
            }
            anyhow::Ok(())
        });
    }
    Ok(async move { soon("all turns", tasks.join_all()).await.into_iter().collect() })
}

/// Options whose request timeout is much longer than it takes to resolve a split vote, even on a busy machine.
fn long_timeouts() -> Options {
    Options::default()
        .with_ttl(scaled(Duration::from_secs(60)))
        .with_request_timeout(scaled(Duration::from_secs(10)))
}

/// All clients call `try_lock` at the same moment, and none of them retries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_one_concurrent_try_lock_succeeds() -> Result<()> {
    const ATTEMPTS: usize = 40;
    let cluster = Cluster::start(5)?;
    // The winner of a split vote gives up after half of the request timeout, so that must outlast any stall of this
    // process. Proxies would need two threads for each of the thousand connections.
    let options = long_ttl().with_request_timeout(Duration::from_secs(120));
    let connect = |_| RedlockLocker::connect(cluster.servers.iter().map(Redis::url), options.clone());
    let clients = try_join_all((0..100).map(connect)).await?;
    let mut without_winner = 0;
    for _ in 0..ATTEMPTS {
        let start = Arc::new(Barrier::new(clients.len()));
        let mut tasks = JoinSet::new();
        for locks in clients.clone() {
            let start = Arc::clone(&start);
            tasks.spawn(async move {
                start.wait().await;
                locks.try_lock(KEY).await.optional()
            });
        }
        let results = tasks.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
        let mut winners: Vec<_> = results.into_iter().flatten().collect();
        assert!(winners.len() <= 1, "two clients hold the lock");
        match winners.pop() {
            Some(winner) => winner.release().await?,
            None => without_winner += 1,
        }
        // The next race must start with a free key.
        cluster.wait_for_votes(0).await;
    }
    // A winner is only guaranteed if no server is much slower than the others.
    assert_eq!(without_winner, 0, "{TIMED_OUT} {without_winner} of {ATTEMPTS} races had no winner");
    Ok(())
}

/// Cleaning up after every rejected attempt would double the load under contention.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_try_lock_needs_no_cleanup() -> Result<()> {
    const ATTEMPTS: u64 = 100;
    let cluster = Cluster::start(5)?;
    let holder = cluster.locker(long_timeouts()).await?;
    let contender = cluster.locker(long_timeouts()).await?;
    let guard = holder.lock(KEY).await?;
    cluster.wait_for_votes(5).await;
    let before = cluster.requests().iter().sum::<u64>();
    for _ in 0..ATTEMPTS {
        assert!(contender.try_lock(KEY).await.optional()?.is_none(), "a held lock was acquired");
    }
    // Wait for any pending cleanups.
    contender.close().await;
    let requests = cluster.requests().iter().sum::<u64>() - before;
    // Allow for some cleanups, because an attempt doesn't wait for a server that is slow on a busy machine.
    assert!(
        requests < ATTEMPTS * 5 * 3 / 2,
        "{TIMED_OUT} {requests} requests for {ATTEMPTS} rejections by 5 servers"
    );
    Ok(guard.release().await?)
}

const CALLERS: usize = 200;

/// Starts many acquires, and cancels them while the responses from `servers` are in flight.
async fn cancel_acquires(cluster: &Cluster, servers: std::ops::Range<usize>, locks: &RedlockLocker) {
    cluster.set_behaviour(servers.clone(), ToClient, Delay(Duration::from_millis(20)));
    join_all((0..CALLERS).map(|_| time::timeout(Duration::from_millis(5), locks.try_lock(KEY)))).await;
    cluster.set_behaviour(servers, ToClient, Pass);
}

/// A cleanup that one server doesn't confirm must not be resent to the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cleanup_is_only_retried_on_the_unresponsive_server() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = cluster.locker(short_timeouts()).await?;
    cycle(&locks).await?;
    cluster.wait_until_idle().await;
    cluster.servers[0].pause()?;
    cancel_acquires(&cluster, 1..3, &locks).await;
    let requests = || cluster.requests()[1..].iter().sum::<u64>();
    let before = requests();
    // why: unbounded retries only become visible over time
    time::sleep(scaled(Duration::from_secs(5))).await;
    let requests = requests() - before;
    ensure!(
        requests <= 2 * 3 * CALLERS as u64,
        "{requests} requests to two servers cleaned up {CALLERS} attempts"
    );
    cluster.servers[0].resume()?;
    cluster.wait_for_votes(0).await;
    Ok(())
}
