//! What operators, servers and networks take away is noticed by holders and by waiters; and what goes on when a caller
//! has stopped looking.

use lock_zk::lock_core::{Evict, Identity, LockHolder};
use test_cluster::{Scaled, scaled};

use crate::common::*;

async fn assert_lost(guard: LockGuard) {
    soon("the loss", guard.lost()).await;
    assert!(!guard.is_held());
    assert_rejected(guard.release().await, ErrorKind::Lost, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ended_session_is_noticed() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    // So long a timeout that it cannot be the deadline that tells the loss.
    let (locks, other) = (locker(zookeeper.address(), LONG).await?, locker(zookeeper.address(), LONG).await?);
    let (guard, same_session) = (locks.lock("a").await?, locks.lock(KEY).await?);
    let waiting = wait(&other, KEY);
    watches(&zookeeper, 4).await;
    zookeeper.restart_without_data()?;
    assert_lost(guard).await;
    assert_lost(same_session).await;
    served(waiting).await.release().await?;
    let mut stuck = pin!(locks.lock("c"));
    poll_fn(|context| Poll::Ready(stuck.as_mut().poll(context).is_ready())).await;
    // One who is never polled again holds up nobody who needs a session.
    Ok(lock(&locks, "a").await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_place_makes_no_holder() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let (locks, operator) = (locker(zookeeper.address(), LONG).await?, operator(&zookeeper).await?);
    let guard = locks.lock(KEY).await?;
    let second = wait(&locks, KEY);
    let nodes = queue_of(&operator, 2).await;
    let third = wait(&locks, KEY);
    queue_of(&operator, 3).await;
    operator.delete(&nodes[1], None).await?;
    eventually("the place to be taken anew", HANG_TIMEOUT.get(), || async {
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

    // The whole queue, from the back, so that no waiter is served in between.
    let (token, waiting) = (guard.fencing_token(), wait(&locks, KEY));
    for node in queue_of(&operator, 2).await.iter().rev() {
        operator.delete(node, None).await?;
        if operator.delete(QUEUE, None).await.is_ok() {
            break;
        }
    }
    assert_lost(guard).await;
    let guard = served(waiting).await;
    ensure!(guard.fencing_token() > token, "tokens grow although the numbers of the queue may start again");
    Ok(guard.verify().await?)
}

/// Who is told at once that its node and the one before are gone holds nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn places_deleted_together_make_no_holder() -> Result<()> {
    const KEYS: usize = 50;
    let zookeeper = ZooKeeper::start()?;
    let (holder, waiter) =
        (locker(zookeeper.address(), LONG).await?, locker(zookeeper.address(), LONG).await?);
    let operator = operator(&zookeeper).await?;
    let mut waiting = Vec::new();
    for key in 0..KEYS {
        let key = format!("orders-{key}");
        let (guard, queue) = (holder.lock(&key).await?, format!("/lock/{key}"));
        let first = operator.list_children(&queue).await?.remove(0);
        waiting.push((guard, queue, first, wait(&waiter, &key)));
    }
    // Of each holder its own node, of each waiter both.
    watches(&zookeeper, 3 * KEYS).await;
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
async fn a_waiter_that_cannot_look_keeps_its_place() -> Result<()> {
    const REQUEST_TIMEOUT: Scaled = Scaled::from_secs(2);
    let zookeeper = ZooKeeper::start()?;
    let proxy = Proxy::start(zookeeper.address())?;
    let direct = locker(zookeeper.address(), LONG).await?;
    let options = Options::default().with_ttl(LONG).with_request_timeout(REQUEST_TIMEOUT.get());
    let unlucky = ZkLocker::connect(&proxy.address().to_string(), options).await?;
    let operator = operator(&zookeeper).await?;
    let guard = direct.lock(KEY).await?;
    let second = wait(&direct, KEY);
    queue_of(&operator, 2).await;
    let third = wait(&unlucky, KEY);
    queue_of(&operator, 3).await;
    let later = wait(&direct, KEY);
    let nodes = queue_of(&operator, 4).await;
    // Each waiter watches its own node and the two ahead, so one session watches all four nodes and the other three.
    watches(&zookeeper, 7).await;

    // The third still hears that the second is gone, and has to look who is before it now.
    proxy.set(ToServer, Stall);
    second.abort();
    assert_eq!(queue_of(&operator, 3).await, [&*nodes[0], &nodes[2], &nodes[3]]);
    // why: the outage has to outlast a request
    time::sleep(REQUEST_TIMEOUT.get() * 3 / 2).await;
    proxy.set(ToServer, Pass);
    guard.release().await?;
    let guard = served(third).await;
    assert_eq!(queue_of(&operator, 2).await, nodes[2..], "the third has its old place");
    ensure!(!later.is_finished(), "who came later has to wait");
    guard.release().await?;
    Ok(served(later).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_queues_are_removed() -> Result<()> {
    let (zookeeper, proxy, locks) = proxied(LONG).await?;
    let operator = operator(&zookeeper).await?;
    for number in 0..5 {
        let key = format!("orders-{number}");
        // So slow that the caller is gone before it hears that there is a queue now.
        proxy.set(ToClient, Delay(scaled(Duration::from_millis(300))));
        let trying = wait(&locks, &key);
        eventually("a queue", HANG_TIMEOUT.get(), || async {
            operator.check_stat(&format!("/lock/{key}")).await?.context("there is none")
        })
        .await;
        trying.abort();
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
    Ok(locker(zookeeper.address(), LONG).await?.lock(KEY).await?.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_waits_for_its_right() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let (locks, other) = (locker(zookeeper.address(), LONG).await?, locker(zookeeper.address(), LONG).await?);
    let operator = operator(&zookeeper).await?;
    let guard = locks.lock(KEY).await?;
    let no_deletes = [Acl::new(Permission::READ | Permission::ADMIN, AuthId::anyone())];
    operator.set_acl(QUEUE, &no_deletes, None).await?;
    assert_rejected(guard.release().await, ErrorKind::Auth, "permission denied");
    let closing = tokio::spawn(async move { locks.close().await });
    // why: several repetitions must fail
    time::sleep(scaled(Duration::from_millis(500))).await;
    ensure!(!closing.is_finished(), "the release is not done");
    operator.set_acl(QUEUE, &Acls::anyone_all(), None).await?;
    soon("closing", closing).await?;
    ensure!(other.try_lock(KEY).await?.is_some(), "the key is free when the close is done");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_long_paths_survive_a_reset() -> Result<()> {
    const HOLDS: usize = 1_200;
    let zookeeper = ZooKeeper::start()?;
    let proxy = Proxy::start(zookeeper.address())?;
    let (chroot, operator) = (format!("/{}", "c".repeat(150)), operator(&zookeeper).await?);
    operator.create(&chroot, &[], &persistent()).await?;
    let locks = locker(format!("{}{chroot}", proxy.address()), LONG).await?;
    let mut guards = Vec::new();
    for number in 0..HOLDS {
        guards.push(locks.lock(&format!("{number}")).await?);
    }
    watches(&zookeeper, HOLDS).await;
    proxy.reset_all();
    verified(&guards[0]).await;
    assert_eq!(guards.iter().filter(|guard| guard.is_held()).count(), HOLDS, "held after a reset");
    // They are watched again, too.
    watches(&zookeeper, HOLDS).await;
    let node = operator.list_children(&format!("{chroot}/lock/7")).await?.remove(0);
    operator.delete(&format!("{chroot}/lock/7/{node}"), None).await?;
    soon("the loss", guards[7].lost()).await;
    soon("closing", locks.close()).await;
    Ok(())
}

#[test]
fn questions_about_slots_outlive_their_runtime() -> Result<()> {
    use lock_core::movable::{MovableBackend, SlotStore};

    let zookeeper = ZooKeeper::start()?;
    let address = zookeeper.address().to_string();
    let new_runtime = || runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let ended = new_runtime()?;
    let (locks, identity) = ended.block_on(async {
        let options = Options::default().with_ttl(LONG).with_request_timeout(HANG_TIMEOUT.get());
        let locks = ZkLocker::connect_movable(&address, options).await?;
        let identity = locks.backend().slots().identity().await?;
        anyhow::Ok((locks, identity))
    })?;
    ended.shutdown_timeout(HANG_TIMEOUT.get());
    let again = new_runtime()?.block_on(soon("an answer", locks.backend().slots().identity()))?;
    assert_eq!(again, identity);
    Ok(())
}

async fn holder(locks: &ZkLocker) -> Result<LockHolder> {
    locks.holder(KEY).await?.context("nobody holds it")
}

fn ann() -> Identity {
    Identity::here("ann")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_evicted_is_told_before_the_next() -> Result<()> {
    let (zookeeper, proxy, _) = proxied(LONG).await?;
    // Only of a holder with a name is it known how long its session lasts.
    let options = Options::default().with_ttl(scaled(Duration::from_secs(6))).with_name("billing");
    let holding = ZkLocker::connect(&proxy.address().to_string(), options).await?;
    let other = locker(zookeeper.address(), LONG).await?;
    for moves in [false, true] {
        let guard = holding.lock(KEY).await?;
        let waiting = wait(&other, KEY);
        // The holder watches its node, and the waiter both.
        watches(&zookeeper, 3).await;
        if moves {
            // It is told over another connection.
            proxy.set(ToClient, Stall);
        }
        let evicting = locker(zookeeper.address(), LONG).await?;
        ensure!(evicting.evict(&holder(&evicting).await?, Evict::ToldFirst, ann()).await?);
        if moves {
            proxy.reset_all();
            proxy.set(ToClient, Pass);
        }
        soon("the loss", guard.lost()).await;
        let kept = holder(&other).await?;
        assert_eq!((kept.identity.as_ref(), kept.waiting), (None, Some(1)), "nobody holds the key");
        assert_eq!((kept.is_evicted, kept.fencing_token), (true, guard.fencing_token()));
        ensure!(!evicting.evict(&kept, Evict::ToldFirst, ann()).await?, "that would be for nothing");
        // Nobody needs the client that evicts any more.
        drop(evicting);
        ensure!(!waiting.is_finished(), "the next is woken too early");
        assert_lost(guard).await;
        served(waiting).await.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_may_not_be_told_is_evicted_at_once() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let target = Target::new(&zookeeper.address().to_string())?.with_acl("world:anyone:cdr");
    let locks = ZkLocker::connect(target, Options::default().with_ttl(LONG)).await?;
    let guard = locks.lock(KEY).await?;
    let seen = holder(&locks).await?;
    assert_rejected(locks.evict(&seen, Evict::ToldFirst, ann()).await, ErrorKind::Auth, "`w`");
    guard.verify().await?;
    ensure!(locks.evict(&seen, Evict::AtOnce, ann()).await?);
    soon("the loss", guard.lost()).await;
    Ok(())
}
