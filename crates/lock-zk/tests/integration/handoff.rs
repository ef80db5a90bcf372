//! Handoffs to waiters that start behind the second position in the queue.

use lock_conformance::Waiter;
use test_cluster::scaled;

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_from_further_back_sends_no_request_during_its_handoff() -> Result<()> {
    let (zookeeper, proxy, via_proxy) = proxied(LONG_TTL).await?;
    let direct = locker(zookeeper.address(), LONG_TTL).await?;
    let operator = operator(&zookeeper).await?;
    // A ping or a busy machine can add a request, so one handoff without any is proof.
    eventually("a handoff without a request", HANG_TIMEOUT.get(), || async {
        let first: LockGuard = direct.lock(KEY).await?;
        let second: Waiter = wait(&direct, KEY);
        wait_for_queue_len(&operator, 2).await;
        let third: Waiter = wait(&direct, KEY);
        wait_for_queue_len(&operator, 3).await;
        let last: Waiter = wait(&via_proxy, KEY);
        // Each session watches three nodes. A waiter that only lists the queue later may already find itself second.
        wait_for_watches(&zookeeper, 6).await;
        // The last waiter is still not second after this, and has to watch another node.
        second.abort();
        wait_for_queue_len(&operator, 3).await;
        first.release().await?;
        let third: LockGuard = served(third).await;
        // why: the waiter must have listed the queue, which nothing reports
        time::sleep(scaled(Duration::from_millis(300))).await;
        let before: u64 = proxy.chunks(ToServer);
        third.release().await?;
        let last: LockGuard = served(last).await;
        let sent: u64 = proxy.chunks(ToServer) - before;
        last.release().await?;
        ensure!(sent == 0, "the waiter sent {sent} requests during its handoff");
        Ok(())
    })
    .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_keeps_waiting_when_two_waiters_ahead_of_it_leave() -> Result<()> {
    let (zookeeper, proxy, via_proxy) = proxied(LONG_TTL).await?;
    let direct = locker(zookeeper.address(), LONG_TTL).await?;
    let operator = operator(&zookeeper).await?;
    let guard: LockGuard = direct.lock(KEY).await?;
    let second: Waiter = wait(&direct, KEY);
    wait_for_queue_len(&operator, 2).await;
    let third: Waiter = wait(&direct, KEY);
    wait_for_queue_len(&operator, 3).await;
    let mut last: Waiter = wait(&via_proxy, KEY);
    // Each session watches three nodes.
    wait_for_watches(&zookeeper, 6).await;

    // The last waiter is notified of both deletions before its listing is executed. That listing shows a single node
    // ahead of it, but not the one whose deletion it was waiting for.
    proxy.set(ToServer, Stall);
    second.abort();
    wait_for_queue_len(&operator, 3).await;
    third.abort();
    wait_for_queue_len(&operator, 2).await;
    proxy.set(ToServer, Pass);
    // why: only time shows that the waiter keeps waiting
    let early = time::timeout(scaled(Duration::from_millis(500)), &mut last).await;
    ensure!(early.is_err(), "the waiter finished while another client held the lock: {early:?}");
    guard.release().await?;
    Ok(served(last).await.release().await?)
}
