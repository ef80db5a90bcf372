//! When a locker leaves a member, and that its renewals, watches and requests do so together.

use lock_etcd::{Evict, inspect::Identity};

use crate::common::*;

/// The follower forwards renewals to the leader but applies no more writes, as if its disk had stalled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_follower_does_not_hide_an_eviction() -> Result<()> {
    let cluster = stable_cluster().proxied_peers().start_cluster(3)?;
    let (leader, follower) = (cluster.leader()?, cluster.follower()?);
    let operator = connect(cluster[leader].url(), generous_timeouts()).await?;
    let urls = [cluster[follower].url(), cluster[leader].url()];
    let with_alternative = connect(urls.join(","), frequent_renewals()).await?;
    let without_alternative = connect(&urls[0], frequent_renewals()).await?;
    let kept = with_alternative.lock("kept").await?;
    let evicted = [with_alternative.lock("a").await?, without_alternative.lock("b").await?];
    wait_for_watches(&cluster[follower], 3).await;
    // These round trips let the reads finish that follow each new watch.
    assert_usable(&with_alternative, "c").await;
    assert_usable(&without_alternative, "c").await;

    stall_follower(&cluster, follower, &operator).await?;
    for key in ["a", "b"] {
        // On a slow machine, the lock without an alternative may have expired by now.
        if let Some(holder) = operator.holder(key).await? {
            operator.evict(&holder, Evict::ToldFirst, Identity::here("ann")).await?;
        }
    }
    for guard in evicted {
        let next = soon("the eviction", operator.lock(guard.key().as_str())).await?;
        ensure!(!guard.is_held(), "two clients hold {}", next.key());
    }
    Ok(kept.release().await?)
}

/// The leader renews leases by itself, but a quorum read has to wait for the other members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_stays_with_its_member_if_all_are_slow() -> Result<()> {
    let cluster = Etcd::builder().flag("--election-timeout=5000").proxied_peers().start_cluster(3)?;
    let leader = cluster.leader()?;
    let urls = [leader, cluster.follower()?].map(|member| cluster[member].url());
    // Not scaled, because the election timeout is fixed.
    let options = short_timeout().with_request_timeout(Duration::from_secs(3));
    let locks = connect(urls.join(","), options.with_renew_every(Duration::from_secs(3))).await?;
    let guards = [locks.lock("a").await?];
    wait_for_watches(&cluster[leader], 1).await;
    guards[0].verify().await?;
    for follower in (0..3).filter(|member| *member != leader) {
        let link = cluster.peer_proxy(follower).context("peers connect through proxies")?;
        link.set(ToClient, Delay(Duration::from_millis(2500)));
    }
    for _ in 0..3 {
        wait_for_renewals(&guards).await;
        assert_eq!(cluster[leader].watches()?, 1, "the holder has left the leader");
    }
    Ok(())
}

/// Starts a server with two endpoints, and connects a locker that uses the first.
async fn two_endpoints(options: Options) -> Result<(Etcd, [Proxy; 2], EtcdLocker)> {
    let etcd = Etcd::start()?;
    let proxies = [Proxy::start(etcd.address())?, Proxy::start(etcd.address())?];
    let locks = connect(format!("{},{}", proxies[0].address(), proxies[1].address()), options).await?;
    Ok((etcd, proxies, locks))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_avoid_the_endpoint_that_renewals_have_left() -> Result<()> {
    let (etcd, [first, _second], locks) = two_endpoints(frequent_renewals()).await?;
    let guard = locks.lock("a").await?;
    wait_for_watches(&etcd, 1).await;
    first.set(ToServer, Stall);
    // The server doesn't learn that the first watch was closed.
    wait_for_watches(&etcd, 2).await;
    let before = first.requests();
    guard.release().await?;
    assert_eq!(first.requests(), before, "the release tried the unresponsive endpoint");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_leave_the_endpoint_that_requests_have_left() -> Result<()> {
    let (etcd, [first, second], locks) = two_endpoints(short_timeout()).await?;
    let guard = locks.lock("a").await?;
    wait_for_watches(&etcd, 1).await;
    guard.verify().await?;
    first.set(ToServer, Stall);
    guard.verify().await?;
    first.set(ToServer, Pass);
    let connections = || Ok([first.open_connections(), second.open_connections()]);
    becomes("connections to each endpoint", [0, 2], connections).await;
    Ok(())
}

/// New connections can fail while old ones work, for example after a certificate has expired.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_keeps_its_connection_until_there_is_a_new_one() -> Result<()> {
    let (etcd, proxy, locks) = proxied(frequent_renewals()).await?;
    let guards = [locks.lock("a").await?];
    wait_for_watches(&etcd, 1).await;
    wait_for_renewals(&guards).await;
    proxy.reject_connections(true);
    proxy.set(ToServer, Stall);
    assert_rejected(locks.holder("a").await, ErrorKind::Unavailable, "");
    proxy.set(ToServer, Pass);
    for _ in 0..2 {
        wait_for_renewals(&guards).await;
    }
    etcd.delete(&etcd.keys("lock/a:")?[0])?;
    soon("the loss", guards[0].lost()).await;
    Ok(())
}

#[tokio::test]
async fn blocked_application_causes_no_failover() -> Result<()> {
    let (_etcd, [first, second], locks) = two_endpoints(short_timeout()).await?;
    let before = second.connections();
    let mut request = pin!(locks.holder("a"));
    // If this thread is preempted, the poll could otherwise find the response.
    first.set(ToClient, Stall);
    ensure!(poll_once(request.as_mut()).is_pending());
    first.set(ToClient, Pass);
    // why: this simulates a computation that lasts for the whole request timeout
    thread::sleep(scaled(Duration::from_secs(6)));
    let _ = request.await;
    assert_usable(&locks, "a").await;
    assert_eq!(second.connections(), before);
    Ok(())
}
