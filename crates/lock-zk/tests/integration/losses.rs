//! Holders and waiters detect the loss of their nodes and sessions, and cleanup continues after a caller is cancelled.

use lock_core::backend::LockerContext;
use lock_zk::lock_core::{
    Evict,
    inspect::{Identity, LockHolder},
};
use test_cluster::{Scaled, scaled};

use crate::common::*;

async fn assert_lost(guard: LockGuard) {
    soon("the loss", guard.lost()).await;
    assert!(!guard.is_held());
    assert_rejected(guard.release().await, ErrorKind::Lost, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_session_is_detected() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    // The TTL is so long that the loss can't be caused by the deadline.
    let locks = locker_without_pause(zookeeper.address()).await?;
    let other = locker_without_pause(zookeeper.address()).await?;
    let guard = locks.lock("a").await?;
    let same_session = locks.lock(KEY).await?;
    let waiting = wait(&other, KEY);
    wait_for_watches(&zookeeper, 4).await;
    zookeeper.restart_without_data()?;
    assert_lost(guard).await;
    assert_lost(same_session).await;
    served(waiting).await.release().await?;
    let mut stuck = pin!(locks.lock("c"));
    poll_fn(|context| Poll::Ready(stuck.as_mut().poll(context).is_ready())).await;
    // A caller that is never polled again doesn't block others that need a session.
    Ok(lock(&locks, "a").await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_requeues_if_its_node_is_deleted() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let locks = locker_without_pause(zookeeper.address()).await?;
    let operator = operator(&zookeeper).await?;
    let guard = locks.lock(KEY).await?;
    let second = wait(&locks, KEY);
    let nodes = wait_for_queue_len(&operator, 2).await;
    let third = wait(&locks, KEY);
    wait_for_queue_len(&operator, 3).await;
    operator.delete(&nodes[1], None).await?;
    eventually("the waiter to rejoin the queue", HANG_TIMEOUT.get(), || async {
        let now = queue(&operator).await?;
        ensure!(now.len() == 3 && !now.contains(&nodes[1]), "the queue is {now:?}");
        Ok(())
    })
    .await;
    ensure!(!second.is_finished() && !third.is_finished(), "the first still holds the lock");
    guard.verify().await?;
    guard.release().await?;
    let third = served(third).await;
    ensure!(!second.is_finished(), "it is behind the third now");
    third.release().await?;
    let guard = served(second).await;

    // Delete the whole queue from the back, so that no waiter acquires the lock in between.
    let token = guard.fencing_token();
    let waiting = wait(&locks, KEY);
    for node in wait_for_queue_len(&operator, 2).await.iter().rev() {
        operator.delete(node, None).await?;
        if operator.delete(QUEUE, None).await.is_ok() {
            break;
        }
    }
    assert_lost(guard).await;
    let guard = served(waiting).await;
    ensure!(guard.fencing_token() > token, "tokens increase even if the sequence numbers restart");
    Ok(guard.verify().await?)
}

/// A waiter doesn't hold the lock if it is notified of both deletions at the same time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_requeues_if_its_node_is_deleted_with_its_predecessor() -> Result<()> {
    const KEYS: usize = 50;
    let zookeeper = ZooKeeper::start()?;
    let holder = locker(zookeeper.address(), LONG_TTL).await?;
    let waiter = locker_without_pause(zookeeper.address()).await?;
    let operator = operator(&zookeeper).await?;
    let mut waiting = Vec::new();
    for key in 0..KEYS {
        let key = format!("orders-{key}");
        let guard = holder.lock(&key).await?;
        let queue = format!("/lock/{key}");
        let first = operator.list_children(&queue).await?.remove(0);
        waiting.push((guard, queue, first, wait(&waiter, &key)));
    }
    // Each holder watches its own node, and each waiter watches both.
    wait_for_watches(&zookeeper, 3 * KEYS).await;
    let mut changes = operator.new_multi_writer();
    for (_, queue, first, _) in &waiting {
        for node in operator.list_children(queue).await?.iter().filter(|node| *node != first) {
            changes.add_delete(&format!("{queue}/{node}"), None)?;
        }
        changes.add_delete(&format!("{queue}/{first}"), None)?;
    }
    changes.commit().await?;
    for (lost, _, _, waiting) in waiting {
        served(waiting).await.verify().await?;
        assert_lost(lost).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_pauses_if_its_whole_queue_is_deleted() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let holder = locker(zookeeper.address(), LONG_TTL).await?;
    let rival = locker(zookeeper.address(), LONG_TTL).await?;
    let operator = operator(&zookeeper).await?;
    let _guard = holder.lock(KEY).await?;
    let waiting = wait(&rival, KEY);
    let nodes = wait_for_queue_len(&operator, 2).await;
    wait_for_watches(&zookeeper, 3).await;
    for node in nodes.iter().rev() {
        operator.delete(node, None).await?;
    }
    let cause = "has lost the entry of a waiter";
    becomes("the warning of a pause", false, || Ok(log::warnings_containing(cause).is_empty())).await;
    lock_conformance::assert_paused(&rival, cause).await;
    ensure!(!waiting.is_finished(), "the waiter can't know whether the holder has stopped");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_keeps_its_position_if_a_listing_times_out() -> Result<()> {
    const REQUEST_TIMEOUT: Scaled = Scaled::from_secs(2);
    let zookeeper = ZooKeeper::start()?;
    let proxy = Proxy::start(zookeeper.address())?;
    let direct = locker(zookeeper.address(), LONG_TTL).await?;
    let options = Options::default().with_ttl(LONG_TTL).with_request_timeout(REQUEST_TIMEOUT.get());
    let via_proxy = ZkLocker::connect(&proxy.address().to_string(), options).await?;
    let operator = operator(&zookeeper).await?;
    let guard = direct.lock(KEY).await?;
    let second = wait(&direct, KEY);
    wait_for_queue_len(&operator, 2).await;
    let third = wait(&via_proxy, KEY);
    wait_for_queue_len(&operator, 3).await;
    let later = wait(&direct, KEY);
    let nodes = wait_for_queue_len(&operator, 4).await;
    // Each waiter watches its own node and the two ahead, so one session watches all four nodes and the other three.
    wait_for_watches(&zookeeper, 7).await;

    // The third client is still notified that the second has left, and must list the queue to find its new predecessor.
    proxy.set(ToServer, Stall);
    second.abort();
    assert_eq!(wait_for_queue_len(&operator, 3).await, [&*nodes[0], &nodes[2], &nodes[3]]);
    // why: the outage has to outlast a request
    time::sleep(REQUEST_TIMEOUT.get() * 3 / 2).await;
    proxy.set(ToServer, Pass);
    guard.release().await?;
    let guard = served(third).await;
    assert_eq!(wait_for_queue_len(&operator, 2).await, nodes[2..], "the third client keeps its position");
    ensure!(!later.is_finished(), "the later client must wait");
    guard.release().await?;
    Ok(served(later).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_queues_are_removed() -> Result<()> {
    let (zookeeper, proxy, locks) = proxied(LONG_TTL).await?;
    let operator = operator(&zookeeper).await?;
    for number in 0..5 {
        let key = format!("orders-{number}");
        // The delay ensures that the caller is cancelled before it learns that the queue was created.
        proxy.set(ToClient, Delay(scaled(Duration::from_millis(300))));
        let attempt = wait(&locks, &key);
        eventually("a queue", HANG_TIMEOUT.get(), || async {
            operator.check_stat(&format!("/lock/{key}")).await?.context("there is none")
        })
        .await;
        attempt.abort();
        proxy.set(ToClient, Pass);
        locks.lock(KEY).await?.release().await?;
    }
    soon("closing", locks.close()).await;
    eventually("the queues to be removed", HANG_TIMEOUT.get(), || async {
        let queues = match operator.list_children("/lock").await {
            Err(zookeeper_client::Error::NoNode) => return Ok(()),
            queues => queues?,
        };
        ensure!(queues.is_empty(), "there are {queues:?}");
        Ok(())
    })
    .await;
    Ok(locker(zookeeper.address(), LONG_TTL).await?.lock(KEY).await?.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cleanup_is_retried_until_permission_is_restored() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let locks = locker(zookeeper.address(), LONG_TTL).await?;
    let other = locker(zookeeper.address(), LONG_TTL).await?;
    let operator = operator(&zookeeper).await?;
    let guard = locks.lock(KEY).await?;
    let no_deletes = [Acl::new(Permission::READ | Permission::ADMIN, AuthId::anyone())];
    operator.set_acl(QUEUE, &no_deletes, None).await?;
    assert_rejected(guard.release().await, ErrorKind::Auth, "permission denied");
    let closing = tokio::spawn(async move { locks.close().await });
    // why: several retries must fail
    time::sleep(scaled(Duration::from_millis(500))).await;
    ensure!(!closing.is_finished(), "the release is not done");
    operator.set_acl(QUEUE, &Acls::anyone_all(), None).await?;
    soon("closing", closing).await?;
    ensure!(other.try_lock(KEY).await.optional()?.is_some(), "the key is free when the close is done");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_long_paths_survive_a_reset() -> Result<()> {
    const HOLDS: usize = 1_200;
    let zookeeper = ZooKeeper::start()?;
    let proxy = Proxy::start(zookeeper.address())?;
    let chroot = format!("/{}", "c".repeat(150));
    let operator = operator(&zookeeper).await?;
    operator.create(&chroot, &[], &persistent()).await?;
    let locks = locker(format!("{}{chroot}", proxy.address()), LONG_TTL).await?;
    let mut guards = Vec::new();
    for number in 0..HOLDS {
        guards.push(locks.lock(&format!("{number}")).await?);
    }
    wait_for_watches(&zookeeper, HOLDS).await;
    proxy.reset_all();
    assert_verified(&guards[0]).await;
    assert_eq!(guards.iter().filter(|guard| guard.is_held()).count(), HOLDS, "held after a reset");
    // The watches are restored too.
    wait_for_watches(&zookeeper, HOLDS).await;
    let node = operator.list_children(&format!("{chroot}/lock/7")).await?.remove(0);
    operator.delete(&format!("{chroot}/lock/7/{node}"), None).await?;
    soon("the loss", guards[7].lost()).await;
    soon("closing", locks.close()).await;
    Ok(())
}

#[test]
fn admin_session_outlives_the_runtime_that_opened_it() -> Result<()> {
    use lock_core::movable::{MovableBackend, SlotStore};

    let zookeeper = ZooKeeper::start()?;
    let address = zookeeper.address().to_string();
    let new_runtime = || runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let first_runtime = new_runtime()?;
    let (locks, identity) = first_runtime.block_on(async {
        let options = Options::default().with_ttl(LONG_TTL).with_request_timeout(HANG_TIMEOUT.get());
        let context = LockerContext::new(&options);
        let locks = ZkLocker::connect_movable(&address, options, context).await?;
        let identity = locks.backend().slots().identity().await?;
        anyhow::Ok((locks, identity))
    })?;
    first_runtime.shutdown_timeout(HANG_TIMEOUT.get());
    let again = new_runtime()?.block_on(soon("a response", locks.backend().slots().identity()))?;
    assert_eq!(again, identity);
    Ok(())
}

async fn holder(locks: &ZkLocker) -> Result<LockHolder> {
    locks.holder(KEY).await?.context("the key is not held")
}

fn ann() -> Identity {
    Identity::here("ann")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evicted_holder_is_notified_before_the_next_waiter_acquires() -> Result<()> {
    let (zookeeper, proxy, _) = proxied(LONG_TTL).await?;
    // Only a holder with a name stores its session timeout.
    let options = Options::default().with_ttl(scaled(Duration::from_secs(6))).with_name("billing");
    let holding = ZkLocker::connect(&proxy.address().to_string(), options).await?;
    let other = locker(zookeeper.address(), LONG_TTL).await?;
    for reconnects in [false, true] {
        let guard = holding.lock(KEY).await?;
        let waiting = wait(&other, KEY);
        // The holder watches its node, and the waiter both.
        wait_for_watches(&zookeeper, 3).await;
        if reconnects {
            // The holder will detect the eviction on a new connection.
            proxy.set(ToClient, Stall);
        }
        let evictor = locker(zookeeper.address(), LONG_TTL).await?;
        ensure!(evictor.evict(&holder(&evictor).await?, Evict::ToldFirst, ann()).await?);
        if reconnects {
            proxy.reset_all();
            proxy.set(ToClient, Pass);
        }
        soon("the loss", guard.lost()).await;
        let placeholder = holder(&other).await?;
        assert_eq!(
            (placeholder.identity.as_ref(), placeholder.waiting),
            (None, Some(1)),
            "a placeholder has no identity"
        );
        assert_eq!((placeholder.is_evicted, placeholder.fencing_token), (true, guard.fencing_token()));
        ensure!(
            !evictor.evict(&placeholder, Evict::ToldFirst, ann()).await?,
            "the holder is already evicted"
        );
        // The eviction completes without the evicting client.
        drop(evictor);
        ensure!(!waiting.is_finished(), "the next waiter was woken too early");
        assert_lost(guard).await;
        served(waiting).await.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_can_only_be_evicted_immediately_without_write_permission() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let target = Target::new(&zookeeper.address().to_string())?.with_acl("world:anyone:cdr");
    let locks = ZkLocker::connect(target, Options::default().with_ttl(LONG_TTL)).await?;
    let guard = locks.lock(KEY).await?;
    let seen = holder(&locks).await?;
    assert_rejected(locks.evict(&seen, Evict::ToldFirst, ann()).await, ErrorKind::Auth, "`w`");
    guard.verify().await?;
    ensure!(locks.evict(&seen, Evict::AtOnce, ann()).await?);
    soon("the loss", guard.lost()).await;
    Ok(())
}
