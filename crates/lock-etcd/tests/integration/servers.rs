//! Members and clusters that disagree about TTLs, their identity or the time.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use lock_core::backend::{background_runtime, for_callers_in};
use test_cluster::scaled;
use tokio::sync::Notify;

use crate::common::*;

/// A member's minimum TTL is 1.5 times its election timeout: 8 seconds for the first member here, and 2 seconds for the
/// others. The holder only knows the first, but its lease can expire after the shorter time. That includes a change to
/// a leader with a lower minimum before any renewal could report it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_exclusion_holds_with_different_minimum_ttls() -> Result<()> {
    for leader in [1, 0] {
        let cluster = Etcd::builder().member_flag(0, "--election-timeout=5000").start_cluster(3)?;
        cluster.move_leader(leader)?;
        let proxy = Proxy::start(cluster[0].address())?;
        let holder = eventually("a session", HANG_TIMEOUT.get(), || {
            connect(proxy.address(), options_with_ttl(TTL.get()))
        })
        .await;
        let guard = eventually("a lock", HANG_TIMEOUT.get(), || holder.lock("a")).await;
        proxy.set(ToServer, Stall);
        proxy.set(ToClient, Stall);
        if leader == 0 {
            cluster[0].kill()?;
        }
        // Until the others have elected another leader, no session can be opened.
        let contender =
            eventually("a session", HANG_TIMEOUT.get(), || connect(cluster[1].url(), generous_timeouts()))
                .await;
        let next = soon("the lease to expire", contender.lock("a")).await?;
        ensure!(!guard.is_held(), "two clients consider the lock held");
        next.release().await?;
    }
    Ok(())
}

/// A lagging member sends older deletions to a new watch. They belong to earlier entries with the holder's name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_ignores_old_deletions_from_a_lagging_member() -> Result<()> {
    let cluster = Etcd::builder().flag("--election-timeout=5000").start_cluster(3)?;
    until("a leader", || async { cluster.move_leader(0) }).await;
    let holder = connect(cluster[0].url(), generous_timeouts()).await?;
    for _ in 0..3 {
        // A load balancer sends the background connection, which carries the watches, to the member that will lag. The
        // caller's connection is opened by its first request, and reaches the leader.
        let balancer = Proxy::start(cluster[1].address())?;
        let connecting =
            for_callers_in(runtime::Handle::current(), connect(balancer.address(), short_timeout()));
        let contender = background_runtime()?.spawn(connecting).await??;
        balancer.retarget(cluster[0].address());
        contender.lock("b").await?.release().await?;
        cluster[1].pause()?;
        for _ in 0..50 {
            holder.lock("a").await?.release().await?;
        }
        let guard = holder.lock("a").await?;
        let mut waiting = waiter(&contender, "a", 1).await;
        cluster[1].resume()?;
        // why: only time shows that the waiter continues to wait
        let early = time::timeout(scaled(Duration::from_secs(1)), &mut waiting).await;
        ensure!(early.is_err(), "two clients hold the key, one with {}", guard.fencing_token());
        ensure!(cluster[1].watches()? > 0, "the waiter doesn't watch on the member that lagged");
        guard.release().await?;
        served(waiting).await.release().await?;
    }
    Ok(())
}

/// Starts two standalone servers. With the default configuration, their response headers have the same cluster ID.
fn two_clusters(same_header_id: bool) -> Result<(Etcd, Etcd)> {
    let start = || if same_header_id { Etcd::builder().default_config().start() } else { Etcd::start() };
    Ok((start()?, start()?))
}

async fn assert_wrong_cluster(locks: &EtcdLocker) {
    until("the rejection", || async {
        let error = locks.try_lock("a").await.optional().expect_err("the locker belongs to another cluster");
        let mentions_cluster = error.to_string().contains("another cluster");
        ensure!(mentions_cluster || error.kind() == ErrorKind::UnsafeConfig, "{error:?}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_of_two_clusters_are_rejected() -> Result<()> {
    for same_header_id in [false, true] {
        let (first, second) = two_clusters(same_header_id)?;
        for urls in [[first.url(), second.url()], [second.url(), first.url()]] {
            assert_rejected(
                connect(urls.join(","), generous_timeouts()).await,
                ErrorKind::UnsafeConfig,
                "different clusters",
            );
        }
    }
    Ok(())
}

/// One client loses its connection to the first cluster, while others continue to use it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_to_another_cluster_is_rejected() -> Result<()> {
    for same_header_id in [false, true] {
        let (first, second) = two_clusters(same_header_id)?;
        let proxy = Proxy::start(first.address())?;
        second.kill()?;
        let locks =
            connect(format!("http://{},{}", proxy.address(), second.url()), generous_timeouts()).await?;
        second.restart()?;
        let _guard = connect(first.url(), generous_timeouts()).await?.lock("a").await?;
        proxy.reject_connections(true);
        proxy.reset_all();
        assert_wrong_cluster(&locks).await;
        ensure!(second.keys("lock/")?.is_empty(), "something was written there");
        proxy.reject_connections(false);
        assert_usable(&locks, "b").await;
    }
    Ok(())
}

/// The client reaches another cluster when it reconnects, which can happen with DNS or a load balancer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoint_that_changes_clusters_is_rejected() -> Result<()> {
    for same_header_id in [false, true] {
        let (first, second) = two_clusters(same_header_id)?;
        let proxy = Proxy::start(first.address())?;
        let contender = connect(second.url(), generous_timeouts()).await?;
        let locks = connect(proxy.address(), generous_timeouts()).await?;
        locks.lock("a").await?.release().await?;
        proxy.retarget(second.address());
        proxy.reset_all();
        assert_wrong_cluster(&locks).await;
        drop(contender);
    }
    Ok(())
}

/// An operator deletes everything under the prefix, and a new client is the next to write there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_recover_after_the_cluster_id_is_deleted() -> Result<()> {
    let (etcd, proxy, locks) = proxied(long_ttl()).await?;
    let guard = locks.lock("a").await?;
    etcd.delete("lock//cluster")?;
    let newer = connect(etcd.url(), generous_timeouts()).await?;
    proxy.reset_all();
    ensure!(newer.try_lock("a").await.optional()?.is_none());
    assert_usable(&locks, "b").await;
    guard.verify().await?;
    Ok(guard.release().await?)
}

/// The failover is quick even with a long TTL, for both a follower and the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_fails_over_from_a_paused_member() -> Result<()> {
    let cluster = stable_cluster().start_cluster(3)?;
    for frozen in [cluster.follower()?, cluster.leader()?] {
        // A locker starts with the first endpoint.
        let urls: Vec<_> = (0..3).map(|step| cluster[(frozen + step) % 3].url()).collect();
        let locks = connect(urls.join(","), long_ttl()).await?;
        let guard = locks.lock("held").await?;
        cluster[frozen].pause()?;
        assert_usable(&locks, "a").await;
        assert_usable(
            &eventually("a first lock", HANG_TIMEOUT.get(), || connect(urls.join(","), long_ttl())).await,
            "a",
        )
        .await;
        cluster[frozen].resume()?;
        guard.verify().await?;
        guard.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_member_is_not_pinged_too_often() -> Result<()> {
    let cluster = Etcd::builder().flag("--election-timeout=3000").proxied_peers().start_cluster(3)?;
    let leader = cluster.leader()?;
    let follower = cluster.follower()?;
    let proxy = Proxy::start(cluster[follower].address())?;
    let frequent_renewals = long_ttl().with_renew_every(Duration::from_millis(20));
    let guard = connect(proxy.address(), frequent_renewals).await?.lock("a").await?;
    let before = proxy.connections();
    let link = cluster.peer_proxy(leader).context("peers connect through proxies")?;
    // Not scaled, because the election timeout above and etcd's limit on pings are fixed.
    link.set(ToServer, Delay(Duration::from_millis(300)));
    link.set(ToClient, Delay(Duration::from_millis(300)));
    for _ in 0..5 {
        guard.verify().await?;
    }
    assert_eq!(proxy.connections(), before, "the server closed the connection");
    Ok(guard.release().await?)
}

/// A runtime that isn't driven simulates a stopped process. Its lease is renewed externally in the meantime, which
/// simulates new leaders that reset the TTL of all leases.
#[test]
fn resumed_process_does_not_renew_a_lost_session() -> Result<()> {
    let etcd = Etcd::start()?;
    let stopped = runtime::Builder::new_current_thread().enable_all().build()?;
    let connecting = connect(etcd.url(), options_with_ttl(3 * TTL.get()));
    let holder = stopped.block_on(with_background(stopped.handle().clone(), connecting))?;
    let guard = stopped.block_on(holder.lock("a"))?;
    let lease = stopped.block_on(holder.queue("a"))?[0].lease;

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| -> Result<()> {
        let renewer = scope.spawn(|| -> Result<()> {
            while !is_done.load(Ordering::Relaxed) {
                etcd.call("/v3/lease/keepalive", &format!(r#"{{"ID": "{lease}"}}"#))?;
                // why: as often as a leader could change
                thread::sleep(TTL.get() / 10);
            }
            Ok(())
        });
        // why: only the clock takes the process past its deadline
        thread::sleep(guard.remaining() + TTL.get() / 2);
        is_done.store(true, Ordering::Relaxed);
        renewer.join().expect("keeping a lease alive does not panic")
    })?;

    let running = Arc::new(Notify::new());
    let shutdown = Arc::clone(&running);
    let background = thread::spawn(move || stopped.block_on(shutdown.notified()));
    let contender_runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let next = contender_runtime.block_on(async {
        let contender = connect(etcd.url(), generous_timeouts()).await?;
        soon("the key of a lost session", contender.lock("a")).await
    })?;
    ensure!(!guard.is_held());
    contender_runtime.block_on(next.release())?;
    running.notify_one();
    background.join().expect("the runtime shuts down");
    Ok(())
}
