//! The queue of a semaphore: holders without a marker, evictions, broken connections and cleanup.

use std::{net::SocketAddr, ops::RangeInclusive};

use lock_zk::{
    Permit, Permits,
    lock_core::{
        Evict,
        inspect::{Identity, LockHolder},
    },
};
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::{JoinHandle, JoinSet},
};

use crate::common::*;

/// The checks share a server because starting one takes longer than all of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn permit_queues_survive_other_clients_and_failures() -> Result<()> {
    let (zookeeper, proxy, locks) = proxied(LONG_TTL).await?;
    let other = locker(zookeeper.address(), LONG_TTL).await?;
    let operator = operator(&zookeeper).await?;
    holders_without_a_marker_are_waited_for(&locks, &operator).await?;
    an_eviction_frees_the_permit_of_an_unresponsive_holder(&locks, &proxy, &other).await?;
    holder_deletes_the_marker_of_its_deleted_entry(&locks, &operator).await?;
    a_ticket_survives_a_lost_response(&locks, &proxy, &other, &operator).await?;
    a_slow_client_queues_in_an_empty_semaphore(&locks, &proxy, &other, &operator).await?;
    a_denied_queue_is_skipped(&locks, &other, &operator).await?;
    tickets_and_markers_are_removed_once_that_is_allowed_again(&locks, &other, &operator).await?;
    old_servers_wait_for_each_permit(&zookeeper, &other, &operator).await?;
    becomes_empty(&operator, "/lock").await;
    Ok(())
}

fn acquire(locks: &ZkLocker, name: &str, count: usize) -> JoinHandle<lock_zk::Result<Permit>> {
    let permits: Permits<_> = locks.permits(name, count);
    tokio::spawn(async move { permits.acquire().await })
}

async fn children(operator: &Client, path: &str) -> Result<Vec<String>> {
    match operator.list_children(path).await {
        Err(zookeeper_client::Error::NoNode) => Ok(Vec::new()),
        children => Ok(children?),
    }
}

async fn becomes_empty(operator: &Client, path: &str) {
    eventually("the nodes to be removed", HANG_TIMEOUT.get(), || async {
        let left: Vec<String> = children(operator, path).await?;
        ensure!(left.iter().all(|name| name.starts_with(".evicted:")), "{path} has {left:?}");
        Ok(())
    })
    .await;
}

/// Waits until the semaphore `name` has `count` tickets.
async fn tickets(operator: &Client, name: &str, count: usize) {
    eventually("tickets", HANG_TIMEOUT.get(), || async {
        let nodes: Vec<String> = children(operator, &format!("/lock/.permits:{name}")).await?;
        ensure!(
            nodes.iter().filter(|node| node.starts_with("ticket:")).count() == count,
            "there are {nodes:?}"
        );
        Ok(())
    })
    .await;
}

/// The server removes empty containers once a second, which is less than this client's round trip.
async fn a_slow_client_queues_in_an_empty_semaphore(
    locks: &ZkLocker,
    proxy: &Proxy,
    other: &ZkLocker,
    operator: &Client,
) -> Result<()> {
    const PARENT: &str = "/lock/.permits:slow";
    let held = other.permits("slow", 1).acquire().await?;
    for marker in children(operator, PARENT).await?.iter().filter(|node| !node.starts_with("ticket:")) {
        operator.delete(&format!("{PARENT}/{marker}"), None).await?;
    }
    // A failed attempt shows the client that the permit is held, so its next node is a ticket.
    ensure!(locks.permits("slow", 1).try_acquire().await.optional()?.is_none(), "the permit is held");
    eventually("the semaphore to be removed", HANG_TIMEOUT.get(), || async {
        ensure!(operator.check_stat(PARENT).await?.is_none(), "it still exists");
        Ok(())
    })
    .await;
    proxy.set(ToClient, Delay(Duration::from_millis(1_200)));
    let waiter = acquire(locks, "slow", 1);
    tickets(operator, "slow", 1).await;
    proxy.set(ToClient, Pass);
    held.release().await?;
    Ok(soon("the permit", waiter).await??.release().await?)
}

/// Like the placeholder of an evicted holder, these hold a permit with only an entry in its queue.
async fn holders_without_a_marker_are_waited_for(locks: &ZkLocker, operator: &Client) -> Result<()> {
    const COUNT: usize = 8;
    let queues: Vec<String> = (0..COUNT).map(|index| format!("/lock/old#permit{index}")).collect();
    let entry = |index: usize| format!("{}/{:032x}-0000000000", queues[index], u128::MAX);
    for queue in &queues {
        operator.mkdir(queue, &persistent()).await?;
        let stem = format!("{queue}/{:032x}-", u128::MAX);
        operator.create(&stem, &[], &CreateMode::EphemeralSequential.with_acls(Acls::anyone_all())).await?;
    }
    let permits: Permits<_> = locks.permits("old", COUNT);
    ensure!(permits.try_acquire().await.optional()?.is_none(), "all permits are held");
    operator.delete(&entry(5), None).await?;
    let first: Permit = permits.try_acquire().await.context("one permit is free")?;
    let waiting = acquire(locks, "old", COUNT);
    tickets(operator, "old", 1).await;
    operator.delete(&entry(2), None).await?;
    let second: Permit = soon("the permit", waiting).await??;
    assert_eq!((first.slot(), second.slot()), (5, 2));
    first.release().await?;
    second.release().await?;
    for (index, queue) in queues.iter().enumerate() {
        if ![5, 2].contains(&index) {
            let attempts: Option<i32> = operator.check_stat(queue).await?.map(|queue| queue.cversion / 2);
            assert_eq!(attempts, Some(1), "attempts to lock permit {index}");
            operator.delete(&entry(index), None).await?;
        }
        operator.delete(queue, None).await?;
    }
    Ok(())
}

async fn an_eviction_frees_the_permit_of_an_unresponsive_holder(
    locks: &ZkLocker,
    proxy: &Proxy,
    other: &ZkLocker,
) -> Result<()> {
    let stuck: Permit = locks.permits("stuck", 1).acquire().await?;
    proxy.set(ToClient, Stall);
    let holder: LockHolder = other.holder("stuck#permit0").await?.context("it is held")?;
    ensure!(other.evict(&holder, Evict::AtOnce, Identity::here("ann")).await?);
    other.permits("stuck", 1).try_acquire().await.context("the permit is free")?.release().await?;
    proxy.set(ToClient, Pass);
    soon("the loss", stuck.lost()).await;
    Ok(())
}

/// An operator can delete an entry without its marker, and so can an eviction that is interrupted.
async fn holder_deletes_the_marker_of_its_deleted_entry(locks: &ZkLocker, operator: &Client) -> Result<()> {
    let _lost: Permit = locks.permits("lost", 1).acquire().await?;
    let entry: String = operator.list_children("/lock/lost#permit0").await?.remove(0);
    operator.delete(&format!("/lock/lost#permit0/{entry}"), None).await?;
    becomes_empty(operator, "/lock/.permits:lost").await;
    Ok(())
}

async fn a_ticket_survives_a_lost_response(
    locks: &ZkLocker,
    proxy: &Proxy,
    other: &ZkLocker,
    operator: &Client,
) -> Result<()> {
    let held: Permit = other.permits("reset", 1).acquire().await?;
    let own: Permit = locks.permits("reset", 2).acquire().await?;
    let first = acquire(locks, "reset", 2);
    tickets(operator, "reset", 1).await;
    // The second ticket is only sent once the first has its response, which arrives before that of this request.
    assert_verified(&own).await;
    proxy.set(ToClient, Stall);
    let second = acquire(locks, "reset", 2);
    tickets(operator, "reset", 2).await;
    proxy.reset_all();
    proxy.set(ToClient, Pass);
    assert_verified(&own).await;
    held.release().await?;
    let first: Permit = soon("the first permit", first).await??;
    tickets(operator, "reset", 1).await;
    second.abort();
    tickets(operator, "reset", 0).await;
    first.release().await?;
    Ok(own.release().await?)
}

async fn a_denied_queue_is_skipped(locks: &ZkLocker, other: &ZkLocker, operator: &Client) -> Result<()> {
    let denied: [Acl; 1] = [Acl::new(Permission::ADMIN, AuthId::anyone())];
    operator
        .create("/lock/.permits:denied", &[], &CreateMode::Persistent.with_acls(Acls::new(&denied)))
        .await?;
    let permit: Permit = other.permits("denied", 1).acquire().await?;
    ensure!(locks.permits("denied", 1).try_acquire().await.optional()?.is_none(), "the permit is held");
    let waiting = acquire(locks, "denied", 1);
    permit.release().await?;
    soon("the permit", waiting).await??.release().await?;
    assert_rejected(locks.permits("denied", 65).try_acquire().await, ErrorKind::Unsupported, "`cdr`");
    Ok(operator.delete("/lock/.permits:denied", None).await?)
}

async fn tickets_and_markers_are_removed_once_that_is_allowed_again(
    locks: &ZkLocker,
    other: &ZkLocker,
    operator: &Client,
) -> Result<()> {
    const PARENT: &str = "/lock/.permits:revoked";
    let held: Permit = other.permits("revoked", 1).acquire().await?;
    let waiting = acquire(locks, "revoked", 1);
    tickets(operator, "revoked", 1).await;
    operator.set_acl(PARENT, &[Acl::new(Permission::ADMIN, AuthId::anyone())], None).await?;
    waiting.abort();
    drop(held);
    // why: the waiter retries for three seconds, and only then leaves its ticket to the cleanup
    time::sleep(Duration::from_secs(5)).await;
    operator.set_acl(PARENT, &Acls::anyone_all(), None).await?;
    becomes_empty(operator, PARENT).await;
    Ok(())
}

async fn old_servers_wait_for_each_permit(
    zookeeper: &ZooKeeper,
    other: &ZkLocker,
    operator: &Client,
) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let server = zookeeper.address();
    let mut proxy: JoinSet<()> = JoinSet::new();
    proxy.spawn(async move {
        let mut connections: JoinSet<io::Result<()>> = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            connections.spawn(forward_as_version_3_5(client, server));
        }
    });
    let locks: ZkLocker = locker(address, LONG_TTL).await?;
    let held: Permit = other.permits("3-5", 1).acquire().await?;
    let waiting = acquire(&locks, "3-5", 1);
    eventually("a waiter on the permit's own key", HANG_TIMEOUT.get(), || async {
        ensure!(children(operator, "/lock/3-5#permit0").await?.len() == 2, "there is none");
        Ok(())
    })
    .await;
    tickets(operator, "3-5", 0).await;
    held.release().await?;
    soon("the permit", waiting).await??.release().await?;
    let permits: Permits<_> = locks.permits("3-5", 65);
    let mut held: Vec<Permit> = Vec::new();
    for _ in 0..65 {
        held.push(permits.try_acquire().await.context("a permit is free")?);
    }
    assert_rejected(soon("the error", permits.acquire()).await, ErrorKind::Unsupported, "3.6");
    drop(held);
    soon("closing", locks.close()).await;
    Ok(())
}

/// Changes the requests that were added in 3.6 into one that no server knows.
async fn forward_as_version_3_5(mut client: TcpStream, server: SocketAddr) -> io::Result<()> {
    const ADDED_IN_3_6: RangeInclusive<i32> = 103..=106;
    let mut server = TcpStream::connect(server).await?;
    server.set_nodelay(true).and(client.set_nodelay(true))?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let requests = async {
        loop {
            let len: u32 = from_client.read_u32().await?;
            let mut packet: Vec<u8> = len.to_be_bytes().to_vec();
            (&mut from_client).take(len.into()).read_to_end(&mut packet).await?;
            if let Some(opcode) = packet.get_mut(8..).and_then(<[u8]>::first_chunk_mut)
                && ADDED_IN_3_6.contains(&i32::from_be_bytes(*opcode))
            {
                *opcode = 999_i32.to_be_bytes();
            }
            to_server.write_all(&packet).await?;
        }
    };
    tokio::select! {
        result = requests => result,
        result = io::copy(&mut from_server, &mut to_client) => result.map(drop),
    }
}
