//! Members and clusters that disagree: on how long a lease lasts, on who they are, on the time.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use test_cluster::scaled;
use tokio::sync::Notify;

use crate::common::*;

/// A member keeps no lease for less than one and a half of its own election timeouts: the first 8 s, the others 2 s. A
/// holder whose renewals stop knows no other member, and its lease ends where it is kept for the least time: also when
/// a leader that keeps leases for long is followed by one that does not, before any renewal could tell.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shorter_leases_make_no_two_holders() -> Result<()> {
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
        let rival =
            eventually("a session", HANG_TIMEOUT.get(), || connect(cluster[1].url(), patient())).await;
        let next = soon("the end of the lease", rival.lock("a")).await?;
        ensure!(!guard.is_held(), "two believe that they hold the key");
        next.release().await?;
    }
    Ok(())
}

/// A member that lags behind tells a new watch of deletions before it: of earlier entries with the holder's name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_member_makes_no_two_holders() -> Result<()> {
    let cluster = Etcd::builder().flag("--election-timeout=5000").start_cluster(3)?;
    until("a leader", || async { cluster.move_leader(0) }).await;
    let holder = connect(cluster[0].url(), patient()).await?;
    let urls = [cluster[1].url(), cluster[0].url()].join(",");
    for _ in 0..3 {
        let rival = eventually("a session", HANG_TIMEOUT.get(), || connect(&urls, impatient())).await;
        rival.lock("b").await?.release().await?;
        cluster[1].pause()?;
        for _ in 0..50 {
            holder.lock("a").await?.release().await?;
        }
        let guard = holder.lock("a").await?;
        let mut waiting = waiter(&rival, "a", 1).await;
        cluster[1].resume()?;
        // why: only time shows that the waiter goes on waiting
        let early = time::timeout(scaled(Duration::from_secs(1)), &mut waiting).await;
        ensure!(early.is_err(), "two hold the key, one with {}", guard.fencing_token());
        guard.release().await?;
        served(waiting).await.release().await?;
    }
    Ok(())
}

/// Two etcds, each a cluster of its own. As they come, etcd itself has the same number for both.
fn two_clusters(are_alike: bool) -> Result<(Etcd, Etcd)> {
    let start = || if are_alike { Etcd::builder().default_config().start() } else { Etcd::start() };
    Ok((start()?, start()?))
}

async fn is_refused(locks: &EtcdLocker) {
    until("the refusal", || async {
        let error = locks.try_lock("a").await.expect_err("the locker belongs to another cluster");
        let is_named = error.to_string().contains("another cluster");
        ensure!(is_named || error.kind() == ErrorKind::UnsafeConfig, "{error:?}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_of_two_clusters_are_refused() -> Result<()> {
    for are_alike in [false, true] {
        let (one, other) = two_clusters(are_alike)?;
        for urls in [[one.url(), other.url()], [other.url(), one.url()]] {
            assert_rejected(
                connect(urls.join(","), patient()).await,
                ErrorKind::UnsafeConfig,
                "different clusters",
            );
        }
    }
    Ok(())
}

/// The way of one client to the first cluster breaks, and others go on there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_comes_later_grants_nothing() -> Result<()> {
    for are_alike in [false, true] {
        let (one, other) = two_clusters(are_alike)?;
        let proxy = Proxy::start(one.address())?;
        other.kill()?;
        let locks = connect(format!("http://{},{}", proxy.address(), other.url()), patient()).await?;
        other.restart()?;
        let _guard = connect(one.url(), patient()).await?.lock("a").await?;
        proxy.reject_connections(true);
        proxy.reset_all();
        is_refused(&locks).await;
        ensure!(other.keys("lock/")?.is_empty(), "something was written there");
        proxy.reject_connections(false);
        usable(&locks, "b").await;
    }
    Ok(())
}

/// The connection is broken and leads elsewhere afterwards, as a name or a load balancer may.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_endpoint_that_changes_clusters_is_refused() -> Result<()> {
    for are_alike in [false, true] {
        let (one, other) = two_clusters(are_alike)?;
        let proxy = Proxy::start(one.address())?;
        let rival = connect(other.url(), patient()).await?;
        let locks = connect(proxy.address(), patient()).await?;
        locks.lock("a").await?.release().await?;
        proxy.retarget(other.address());
        proxy.reset_all();
        is_refused(&locks).await;
        drop(rival);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_without_data_serves_old_clients() -> Result<()> {
    let cluster = steady().start_cluster(3)?;
    let lockers = try_join_all((0..2).map(|_| connect(cluster.urls(), patient()))).await?;
    let guard = lockers[0].lock("a").await?;
    cluster.restart_without_data()?;
    // A new client may be the first there.
    usable(&connect(cluster.urls(), patient()).await?, "b").await;
    soon("the loss", guard.lost()).await;
    usable(&lockers[0], "a").await;
    usable(&lockers[1], "a").await;
    Ok(())
}

/// An operator deletes all that is below the prefix, and a new client is the next to write there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_without_id_serves_old_clients() -> Result<()> {
    let (etcd, proxy, locks) = proxied(long()).await?;
    let guard = locks.lock("a").await?;
    etcd.delete("lock//cluster")?;
    let newer = connect(etcd.url(), patient()).await?;
    proxy.reset_all();
    ensure!(newer.try_lock("a").await?.is_none());
    usable(&locks, "b").await;
    guard.verify().await?;
    Ok(guard.release().await?)
}

/// However long the lease is, and whether it leads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_member_is_left_soon() -> Result<()> {
    let cluster = steady().start_cluster(3)?;
    for frozen in [cluster.follower()?, cluster.leader()?] {
        // A locker begins with the first endpoint.
        let urls: Vec<_> = (0..3).map(|step| cluster[(frozen + step) % 3].url()).collect();
        let locks = connect(urls.join(","), long()).await?;
        let guard = locks.lock("held").await?;
        cluster[frozen].pause()?;
        usable(&locks, "a").await;
        usable(
            &eventually("a first lock", HANG_TIMEOUT.get(), || connect(urls.join(","), long())).await,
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
async fn a_server_without_leader_is_not_pinged_much() -> Result<()> {
    let cluster = Etcd::builder().flag("--election-timeout=3000").proxied_peers().start_cluster(3)?;
    let (leader, follower) = (cluster.leader()?, cluster.follower()?);
    let proxy = Proxy::start(cluster[follower].address())?;
    let often = long().with_renew_every(Duration::from_millis(20));
    let guard = connect(proxy.address(), often).await?.lock("a").await?;
    let before = proxy.connections();
    let link = cluster.peer_proxy(leader).context("peers speak through proxies")?;
    // Not scaled, because the election timeout above and etcd's limit on pings are fixed.
    link.set(ToServer, Delay(Duration::from_millis(300)));
    link.set(ToClient, Delay(Duration::from_millis(300)));
    for _ in 0..5 {
        guard.verify().await?;
    }
    assert_eq!(proxy.connections(), before, "the server hung up");
    Ok(guard.release().await?)
}

/// A runtime that stands still is what a stopped process is to its locks. Its lease is kept alive meanwhile, as a new
/// leader does when it gives all leases their full time.
#[test]
fn a_stopped_process_keeps_no_lost_session() -> Result<()> {
    let etcd = Etcd::start()?;
    let stopped = runtime::Builder::new_current_thread().enable_all().build()?;
    let connecting = connect(etcd.url(), options_with_ttl(3 * TTL.get()));
    let holder = stopped.block_on(with_background(stopped.handle().clone(), connecting))?;
    let guard = stopped.block_on(holder.lock("a"))?;
    let lease = stopped.block_on(holder.queue("a"))?[0].lease;

    let over = AtomicBool::new(false);
    thread::scope(|scope| -> Result<()> {
        let kept = scope.spawn(|| -> Result<()> {
            while !over.load(Ordering::Relaxed) {
                etcd.call("/v3/lease/keepalive", &format!(r#"{{"ID": "{lease}"}}"#))?;
                // why: as often as a leader could change
                thread::sleep(TTL.get() / 10);
            }
            Ok(())
        });
        // why: only the clock takes the process past its deadline
        thread::sleep(guard.remaining() + TTL.get() / 2);
        over.store(true, Ordering::Relaxed);
        kept.join().expect("keeping a lease alive does not panic")
    })?;

    let running = Arc::new(Notify::new());
    let end = Arc::clone(&running);
    let background = thread::spawn(move || stopped.block_on(end.notified()));
    let rivals = runtime::Builder::new_current_thread().enable_all().build()?;
    let next = rivals.block_on(async {
        let rival = connect(etcd.url(), patient()).await?;
        soon("the key of a lost session", rival.lock("a")).await
    })?;
    ensure!(!guard.is_held());
    rivals.block_on(next.release())?;
    running.notify_one();
    background.join().expect("the runtime ends");
    Ok(())
}
