//! Behind a gRPC load balancer, a watch stream can stay on a member that the other requests have left.

use std::net::SocketAddr;

use hyper::{client, server, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lock_etcd::{Evict, inspect::Identity};
use tokio::net::{TcpListener, TcpStream};

use crate::common::*;

/// Starts a balancer that responds to pings itself, and opens a connection to `upstream` for each request.
async fn start_balancer(upstream: &Proxy) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (address, upstream) = (listener.local_addr()?, upstream.address());
    let forward = service_fn(move |request| async move {
        let socket = TokioIo::new(TcpStream::connect(upstream).await?);
        let (mut sender, connection) = client::conn::http2::handshake(TokioExecutor::new(), socket).await?;
        tokio::spawn(connection);
        anyhow::Ok(sender.send_request(request).await?)
    });
    tokio::spawn(async move {
        let server = server::conn::http2::Builder::new(TokioExecutor::new());
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(server.serve_connection(TokioIo::new(socket), forward));
        }
    });
    Ok(address)
}

/// Acquires two locks through a balancer and waits for a third, and then runs `fault`. The locker must notice the
/// eviction of one lock in time, keep the other, and get the third when it is released.
async fn assert_watches_recover(
    member: &Etcd,
    operator: &EtcdLocker,
    fault: impl AsyncFnOnce(&Proxy) -> Result<()>,
) -> Result<()> {
    let upstream = Proxy::start(member.address())?;
    let locks =
        connect(start_balancer(&upstream).await?, options_with_ttl(scaled(Duration::from_secs(10)))).await?;
    let (kept, evicted) = (locks.lock("kept").await?, locks.lock("evicted").await?);
    let released = operator.lock("released").await?;
    let waiter = waiter(&locks, "released", 1).await;
    // Each entry has a watch, and the waiter has two more for its predecessor.
    wait_for_watches(member, 5).await;
    // These round trips let the reads finish that follow each new watch.
    assert_usable(&locks, "other").await;

    fault(&upstream).await?;
    released.release().await?;
    let holder = operator.holder("evicted").await?.context("the key is held")?;
    operator.evict(&holder, Evict::ToldFirst, Identity::here("ann")).await?;
    let _next = soon("the eviction", operator.lock("evicted")).await?;
    ensure!(!evicted.is_held(), "two clients hold the evicted key");
    served(waiter).await.release().await?;
    Ok(kept.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancer_does_not_hide_an_unresponsive_watch() -> Result<()> {
    let cluster = stable_cluster().start_cluster(3)?;
    let (leader, follower) = (&cluster[cluster.leader()?], &cluster[cluster.follower()?]);
    let operator = connect(leader.url(), generous_timeouts()).await?;
    assert_watches_recover(follower, &operator, async |upstream| {
        upstream.retarget(leader.address());
        follower.pause()
    })
    .await
}

/// The follower responds on the stream but applies no more writes, as if its disk had stalled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancer_does_not_hide_a_lagging_watch() -> Result<()> {
    let cluster = stable_cluster().proxied_peers().start_cluster(3)?;
    let (leader, follower) = (cluster.leader()?, cluster.follower()?);
    let operator = connect(cluster[leader].url(), generous_timeouts()).await?;
    assert_watches_recover(&cluster[follower], &operator, async |upstream| {
        upstream.retarget(cluster[leader].address());
        stall_follower(&cluster, follower, &operator).await
    })
    .await
}
