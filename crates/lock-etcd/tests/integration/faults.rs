//! Lost, delayed and cancelled requests, revoked sessions, full databases and blocked threads.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use lock_conformance::hold_many;
use test_cluster::scaled;

use crate::common::*;

/// An operator revokes a whole session or deletes a single entry. Either a watch or a renewal detects that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_loses_and_waiter_requeues_after_a_revocation_or_deletion() -> Result<()> {
    let etcd = Etcd::start()?;
    for options in [long_ttl(), generous_timeouts().with_renew_every(TTL.get() / 4)] {
        let options = options.with_recovery_pause(false);
        let holder = connect(etcd.url(), options.clone()).await?;
        let other = connect(etcd.url(), options).await?;
        let guard = holder.lock("a").await?;
        for revokes_session in [true, false] {
            let waiting = waiter(&other, "a", 1).await;
            let entry = etcd.keys("lock/a:")?.remove(1);
            if revokes_session {
                etcd.revoke(holder.queue("a").await?[1].lease)?;
            } else {
                etcd.delete(&entry)?;
            }
            until("the waiter to be back", || async {
                let entries = etcd.keys("lock/a:")?;
                ensure!(entries.len() == 2 && entries[1] != entry, "{entries:?}");
                Ok(())
            })
            .await;
            guard.verify().await?;
            waiting.abort();
            wait_for_queue_len(&holder, "a", 1).await;
        }
        let same_session = holder.lock("b").await?;
        revoke(&etcd, &holder, "a").await?;
        soon("the loss", guard.lost()).await;
        soon("the loss", same_session.lost()).await;
        assert_rejected(guard.release().await, ErrorKind::Lost, "");
        assert_usable(&holder, "a").await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_and_waiter_survive_compaction() -> Result<()> {
    let (etcd, proxy, other) = proxied(long_ttl()).await?;
    let holder = connect(etcd.url(), long_ttl()).await?;
    let guard = holder.lock("a").await?;
    let waiting = waiter(&other, "a", 1).await;
    for _ in 0..3 {
        let last = holder.lock("b").await?;
        let revision = last.fencing_token();
        last.release().await?;
        etcd.call("/v3/kv/compaction", &format!(r#"{{"revision": "{revision}", "physical": true}}"#))?;
        // The watches must be recreated after the revision at which they started has been compacted.
        proxy.reset_all();
    }
    guard.verify().await?;
    guard.release().await?;
    Ok(served(waiting).await.release().await?)
}

/// The cleanup also works when the database is full. It only leaves the fence, which invalidates earlier requests and
/// is deleted with the session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquire_with_a_lost_response_is_cleaned_up() -> Result<()> {
    let (etcd, proxy, locks) =
        proxied(long_ttl().with_request_timeout(scaled(Duration::from_secs(5)))).await?;
    for is_full in [false, true] {
        let entries = || Ok(etcd.keys("lock/a:")?.len());
        locks.lock("b").await?.release().await?;
        proxy.set(ToClient, Stall);
        let disconnect = async {
            becomes("entries of the acquire", 1, entries).await;
            proxy.reject_connections(true);
            proxy.reset_all();
            proxy.set(ToClient, Pass);
        };
        let (result, ()) = tokio::join!(locks.try_lock("a"), disconnect);
        assert_eq!(assert_rejected(result, ErrorKind::Unavailable, "").effect(), Effect::Possible);
        assert_eq!(entries()?, 1, "no cleanup has reached the server");
        if is_full {
            set_no_space(&etcd, "ACTIVATE")?;
        }
        proxy.reject_connections(false);
        becomes("entries after the cleanup", 0, entries).await;
        if is_full {
            set_no_space(&etcd, "DEACTIVATE")?;
        }
        assert_usable(&locks, "a").await;
    }
    assert_eq!(etcd.keys("lock//")?.len(), 3, "the fence, the cluster ID and the format version");
    let guard = locks.lock("a").await?;
    drop(locks);
    guard.verify().await?;
    drop(guard);
    let permanent = ["lock//cluster", "lock//cluster.format"].map(str::to_owned).to_vec();
    becomes("what is left of a session", permanent, || etcd.keys("lock/")).await;
    becomes("leases", false, || Ok(etcd.call("/v3/lease/leases", "{}")?.contains("ID"))).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_acquire_has_no_effect() -> Result<()> {
    let etcd = Etcd::start()?;
    let check = async |key: &str| {
        let proxy = Proxy::start(etcd.address())?;
        let queue = format!("lock/{key}:");
        let locks = connect(format!("{},{}", proxy.address(), etcd.address()), short_timeout()).await?;
        becomes("the caller's and the background connection", 2, || Ok(proxy.open_connections())).await;
        proxy.set(ToServer, Stall);
        // The second endpoint grants the lock, while the request to the first is delayed.
        locks.lock(key).await?.release().await?;
        ensure!(etcd.keys(&queue)?.is_empty());
        proxy.set(ToServer, Pass);
        becomes("the delayed request to be delivered", true, || Ok(proxy.open_connections() < 2)).await;
        let contender = soon("the lock", locks.lock(key)).await?;
        assert_eq!(etcd.keys(&queue)?.len(), 1, "the queue has no other entry");
        Ok(contender.release().await?)
    };
    try_join_all(["a", "b", "c", "d", "e"].map(check)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_release_reports_a_possible_effect() -> Result<()> {
    let (etcd, proxy, locks) = proxied(generous_timeouts()).await?;
    // Each acquire is retried on a second connection, so its first request may still be in flight.
    let mut guards = Vec::new();
    for key in 0..20 {
        proxy.drop_next_reply();
        guards.push(locks.try_lock(&format!("{key}")).await.context("the key is free")?);
    }
    set_no_space(&etcd, "ACTIVATE")?;
    let released = join_all(guards.into_iter().map(LockGuard::release)).await;
    let errors: Vec<_> = released.iter().filter_map(|released| released.as_ref().err()).collect();
    ensure!(!errors.is_empty(), "no reply of an acquire was ever lost");
    ensure!(errors.iter().all(|error| error.effect() == Effect::Possible), "{errors:?}");
    ensure!(etcd.keys("lock/0:")?.is_empty());
    set_no_space(&etcd, "DEACTIVATE")
}

/// The session is renewed so rarely that a renewal wouldn't detect the failure for minutes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_fails_over_from_an_unresponsive_server() -> Result<()> {
    let etcd = Etcd::start()?;
    let proxy = Proxy::start(etcd.address())?;
    let guard = connect(etcd.url(), long_ttl()).await?.lock("a").await?;
    let other = connect(format!("{},{}", proxy.address(), etcd.address()), short_timeout()).await?;
    let waiting = waiter(&other, "a", 1).await;
    wait_for_watches(&etcd, 4).await;
    proxy.set(ToServer, Stall);
    proxy.set(ToClient, Stall);
    guard.release().await?;
    Ok(served(waiting).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restoring_watches_needs_few_reads() -> Result<()> {
    const HOLDS: usize = 1000;
    let (etcd, proxy, locks) = proxied(long_ttl()).await?;
    let guards = hold_many(&locks, HOLDS).await?;
    wait_for_watches(&etcd, HOLDS as u64).await;
    proxy.reject_connections(true);
    proxy.reset_all();
    wait_for_watches(&etcd, 0).await;
    let before = etcd.requests()?;
    // The new watches miss this deletion, so the reads must find it.
    let name = guards[0].key().as_str().replace('/', "%2F");
    etcd.delete(&etcd.keys(&format!("lock/{name}:"))?.remove(0))?;
    proxy.reject_connections(false);
    soon("the loss", guards[0].lost()).await;
    becomes("new watches", true, || Ok(etcd.watches()? >= HOLDS as u64 - 1)).await;
    // why: reads may still be in flight; too short a wait can hide a bug, but can't fail the test
    time::sleep(scaled(Duration::from_millis(500))).await;
    let requests = etcd.requests()? - before;
    ensure!(requests < HOLDS as u64 / 5, "{requests} requests for {HOLDS} holds");
    ensure!(guards[1..].iter().all(|guard| guard.is_held()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unpolled_caller_does_not_block_others() -> Result<()> {
    let (etcd, proxy, locks) = proxied(short_timeout().with_recovery_pause(false)).await?;
    let guard = locks.lock("a").await?;
    revoke(&etcd, &locks, "a").await?;
    soon("the loss", guard.lost()).await;
    proxy.set(ToServer, Stall);
    // This caller needs a new session, and isn't polled again while it opens one.
    let mut stuck = pin!(locks.lock("b"));
    ensure!(poll_once(stuck.as_mut()).is_pending());
    proxy.set(ToServer, Pass);
    assert_usable(&locks, "c").await;
    Ok(())
}

/// Changing the fence would make the server reject the locker's other requests in flight. New names are costly too,
/// because etcd scans all names that were ever in a queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_acquires_reuse_names_and_leave_no_keys() -> Result<()> {
    let etcd = Etcd::start()?;
    let locks = connect(etcd.url(), long_ttl().with_request_timeout(HANG_TIMEOUT.get())).await?;
    let held = locks.lock("held").await?;
    let mut names = HashSet::new();
    for key in ["free", "held"].repeat(20) {
        // Cancel the request after it is sent, but before its response arrives.
        drop(time::timeout(Duration::from_micros(100), locks.try_lock(key)).await);
        let guard = locks.lock("a").await?;
        names.extend(locks.queue("a").await?.into_iter().map(|entry| entry.owner));
        guard.release().await?;
    }
    // A name can be reused once the cleanup has finished.
    ensure!(names.len() < 10, "{names:?}");
    wait_for_queue_len(&locks, "free", 0).await;
    wait_for_queue_len(&locks, "held", 1).await;
    held.release().await?;
    locks.close().await;
    assert_eq!(etcd.keys("lock/")?, ["lock//cluster", "lock//cluster.format"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_acquire_is_cleaned_up_after_its_runtime_shuts_down() -> Result<()> {
    let etcd = Etcd::start()?;
    // The cleanup waits up to a quarter of the request timeout for the outcome of the acquire.
    let options = long_ttl().with_ttl(20 * HANG_TIMEOUT.get()).with_request_timeout(6 * HANG_TIMEOUT.get());
    let locks = connect(etcd.url(), options).await?;
    etcd.pause()?;
    tokio::task::block_in_place(|| {
        let other = runtime::Builder::new_current_thread().enable_all().build()?;
        let result = async { time::timeout(scaled(Duration::from_millis(100)), locks.try_lock("a")).await };
        ensure!(other.block_on(result).is_err(), "the server is paused");
        Ok(())
    })?;
    etcd.resume()?;
    Ok(soon("the key", locks.lock("a")).await?.release().await?)
}

/// Drops `guard`, and blocks the thread until `is_done` is set. Returns `false` if that times out.
fn block_thread_until(guard: LockGuard, is_done: &AtomicBool) -> bool {
    drop(guard);
    let started = Instant::now();
    while !is_done.load(Ordering::Relaxed) && started.elapsed() < HANG_TIMEOUT.get() {
        // why: this simulates a computation that never yields
        thread::sleep(Duration::from_millis(1));
    }
    is_done.load(Ordering::Relaxed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn blocked_thread_does_not_delay_a_release() -> Result<()> {
    let etcd = Etcd::start()?;
    // No request times out while the thread is blocked.
    let options = long_ttl().with_ttl(20 * HANG_TIMEOUT.get()).with_request_timeout(2 * HANG_TIMEOUT.get());
    let locks = connect(etcd.url(), options).await?;
    for cancels in [false, true] {
        let guard = locks.lock("a").await?;
        let waiting = waiter(&locks, "a", 1).await;
        // The server lists the waiter before the waiter has read the response. That response arrives in this runtime,
        // which the computation may block, so make some round trips over the same connection first.
        assert_usable(&locks, "c").await;
        let is_done = Arc::new(AtomicBool::new(false));
        let locks = locks.clone();
        let blocking_task = tokio::spawn({
            let is_done = Arc::clone(&is_done);
            async move {
                // This is the thread's last use of the connection, whose task must not be stuck on it afterward.
                if cancels {
                    // If this thread is preempted, the first poll can already find the response.
                    let is_cancelled = |n| poll_once(pin!(locks.try_lock(&format!("b{n}")))).is_pending();
                    assert!((0..10).any(is_cancelled), "no attempt waited for a response");
                } else {
                    let _ = locks.try_lock("b").await.optional();
                }
                block_thread_until(guard, &is_done)
            }
        });
        let next_guard = served(waiting).await;
        is_done.store(true, Ordering::Relaxed);
        ensure!(blocking_task.await?, "the waiter waited for the end of the computation");
        next_guard.release().await?;
    }
    Ok(())
}
