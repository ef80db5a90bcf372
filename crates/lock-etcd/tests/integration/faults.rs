//! Requests that are lost, late or given up, sessions that operators end, full disks, and threads that compute.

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

/// Ended by an operator, it is the watch that tells, or a beat; the places go with it, or one of them alone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_operators_end_is_lost_and_awaited_anew() -> Result<()> {
    let etcd = Etcd::start()?;
    for options in [long(), patient().with_renew_every(TTL.get() / 4)] {
        let (holder, other) =
            (connect(etcd.url(), options.clone()).await?, connect(etcd.url(), options).await?);
        let guard = holder.lock("a").await?;
        for ends_session in [true, false] {
            let waiting = waiter(&other, "a", 1).await;
            let place = etcd.keys("lock/a:")?.remove(1);
            if ends_session {
                etcd.revoke(holder.queue("a").await?[1].lease)?;
            } else {
                etcd.delete(&place)?;
            }
            until("the waiter to be back", || async {
                let places = etcd.keys("lock/a:")?;
                ensure!(places.len() == 2 && places[1] != place, "{places:?}");
                Ok(())
            })
            .await;
            guard.verify().await?;
            waiting.abort();
            queue_is(&holder, "a", 1).await;
        }
        let same_session = holder.lock("b").await?;
        revoke(&etcd, &holder, "a").await?;
        soon("the loss", guard.lost()).await;
        soon("the loss", same_session.lost()).await;
        assert_rejected(guard.release().await, ErrorKind::Lost, "");
        usable(&holder, "a").await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compaction_changes_nothing() -> Result<()> {
    let (etcd, proxy, other) = proxied(long()).await?;
    let holder = connect(etcd.url(), long()).await?;
    let guard = holder.lock("a").await?;
    let waiting = waiter(&other, "a", 1).await;
    for _ in 0..3 {
        let last = holder.lock("b").await?;
        let revision = last.fencing_token();
        last.release().await?;
        etcd.call("/v3/kv/compaction", &format!(r#"{{"revision": "{revision}", "physical": true}}"#))?;
        // The watches have to be made again, later than the revision at which they began.
        proxy.reset_all();
    }
    guard.verify().await?;
    guard.release().await?;
    Ok(served(waiting).await.release().await?)
}

/// What the server did unseen is undone, also when the database is full; then nothing is left but the fence, by which
/// requests from before are recognised, and that goes with the session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unseen_acquire_is_undone() -> Result<()> {
    let (etcd, proxy, locks) = proxied(long().with_request_timeout(scaled(Duration::from_secs(5)))).await?;
    for is_full in [false, true] {
        let places = || Ok(etcd.keys("lock/a:")?.len());
        locks.lock("b").await?.release().await?;
        proxy.set(ToClient, Stall);
        let cut_off = async {
            becomes("places of the try", 1, places).await;
            proxy.reject_connections(true);
            proxy.reset_all();
            proxy.set(ToClient, Pass);
        };
        let (tried, ()) = tokio::join!(locks.try_lock("a"), cut_off);
        assert_eq!(assert_rejected(tried, ErrorKind::Unavailable, "").effect(), Effect::Possible);
        assert_eq!(places()?, 1, "no undo has reached the server");
        if is_full {
            set_no_space(&etcd, "ACTIVATE")?;
        }
        proxy.reject_connections(false);
        becomes("places after the undo", 0, places).await;
        if is_full {
            set_no_space(&etcd, "DEACTIVATE")?;
        }
        usable(&locks, "a").await;
    }
    assert_eq!(
        etcd.keys("lock//")?.len(),
        3,
        "the fence, the id of the cluster and the number of the format"
    );
    let guard = locks.lock("a").await?;
    drop(locks);
    guard.verify().await?;
    drop(guard);
    let stays = ["lock//cluster", "lock//cluster.format"].map(str::to_owned).to_vec();
    becomes("what is left of a session", stays, || etcd.keys("lock/")).await;
    becomes("leases", false, || Ok(etcd.call("/v3/lease/leases", "{}")?.contains("ID"))).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_request_does_nothing() -> Result<()> {
    let etcd = Etcd::start()?;
    let check = async |key: &str| {
        let (proxy, queue) = (Proxy::start(etcd.address())?, format!("lock/{key}:"));
        let locks = connect(format!("{},{}", proxy.address(), etcd.address()), impatient()).await?;
        becomes("connections, near the caller and in the background", 2, || Ok(proxy.open_connections()))
            .await;
        proxy.set(ToServer, Stall);
        // It is found by the second endpoint; a copy is on its way to the first.
        locks.lock(key).await?.release().await?;
        ensure!(etcd.keys(&queue)?.is_empty());
        proxy.set(ToServer, Pass);
        becomes("the late copy to be delivered", true, || Ok(proxy.open_connections() < 2)).await;
        let rival = soon("the lock", locks.lock(key)).await?;
        assert_eq!(etcd.keys(&queue)?.len(), 1, "nobody else stands there");
        Ok(rival.release().await?)
    };
    try_join_all(["a", "b", "c", "d", "e"].map(check)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_admits_what_it_may_have_done() -> Result<()> {
    let (etcd, proxy, locks) = proxied(patient()).await?;
    // The answer comes over a second connection, so that a copy of the request may be under way.
    let mut guards = Vec::new();
    for key in 0..20 {
        proxy.drop_next_reply();
        guards.push(locks.try_lock(&format!("{key}")).await?.context("it is free")?);
    }
    set_no_space(&etcd, "ACTIVATE")?;
    let released = join_all(guards.into_iter().map(LockGuard::release)).await;
    let unsure: Vec<_> = released.iter().filter_map(|released| released.as_ref().err()).collect();
    ensure!(!unsure.is_empty(), "no reply of an acquire was ever lost");
    ensure!(unsure.iter().all(|error| error.effect() == Effect::Possible), "{unsure:?}");
    ensure!(etcd.keys("lock/0:")?.is_empty());
    set_no_space(&etcd, "DEACTIVATE")
}

/// Its session is renewed so seldom that no beat would tell for minutes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_leaves_a_silent_server() -> Result<()> {
    let etcd = Etcd::start()?;
    let proxy = Proxy::start(etcd.address())?;
    let guard = connect(etcd.url(), long()).await?.lock("a").await?;
    let other = connect(format!("{},{}", proxy.address(), etcd.address()), impatient()).await?;
    let waiting = waiter(&other, "a", 1).await;
    watched(&etcd, 4).await;
    proxy.set(ToServer, Stall);
    proxy.set(ToClient, Stall);
    guard.release().await?;
    Ok(served(waiting).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_connection_costs_few_looks() -> Result<()> {
    const HOLDS: usize = 1000;
    let (etcd, proxy, locks) = proxied(long()).await?;
    let guards = hold_many(&locks, HOLDS).await?;
    watched(&etcd, HOLDS as u64).await;
    proxy.reject_connections(true);
    proxy.reset_all();
    watched(&etcd, 0).await;
    let before = etcd.requests()?;
    // What goes unnoticed by the new watches is found by the looks.
    let name = guards[0].key().as_str().replace('/', "%2F");
    etcd.delete(&etcd.keys(&format!("lock/{name}:"))?.remove(0))?;
    proxy.reject_connections(false);
    soon("the loss", guards[0].lost()).await;
    becomes("new watches", true, || Ok(etcd.watches()? >= HOLDS as u64 - 1)).await;
    // why: looks may still be under way; too short a time hides a fault but invents none
    time::sleep(scaled(Duration::from_millis(500))).await;
    let requests = etcd.requests()? - before;
    ensure!(requests < HOLDS as u64 / 5, "{requests} requests for {HOLDS} holds");
    ensure!(guards[1..].iter().all(|guard| guard.is_held()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unpolled_caller_holds_up_nobody() -> Result<()> {
    let (etcd, proxy, locks) = proxied(impatient()).await?;
    let guard = locks.lock("a").await?;
    revoke(&etcd, &locks, "a").await?;
    soon("the loss", guard.lost()).await;
    proxy.set(ToServer, Stall);
    // It needs a new session, and is left alone while it opens one.
    let mut stuck = pin!(locks.lock("b"));
    ensure!(poll_once(stuck.as_mut()).is_pending());
    proxy.set(ToServer, Pass);
    usable(&locks, "c").await;
    Ok(())
}

/// A change of the fence would have the server refuse what others of the locker ask for at that time. And etcd passes
/// over all names that were ever in a queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn given_up_tries_use_nothing_up() -> Result<()> {
    let etcd = Etcd::start()?;
    let locks = connect(etcd.url(), long().with_request_timeout(HANG_TIMEOUT.get())).await?;
    let held = locks.lock("held").await?;
    let mut names = HashSet::new();
    for key in ["free", "held"].repeat(20) {
        // It is sent, and not answered yet.
        drop(time::timeout(Duration::from_micros(100), locks.try_lock(key)).await);
        let guard = locks.lock("a").await?;
        names.extend(locks.queue("a").await?.into_iter().map(|entry| entry.owner));
        guard.release().await?;
    }
    // A name is free again once the undo of the try is done.
    ensure!(names.len() < 10, "{names:?}");
    queue_is(&locks, "free", 0).await;
    queue_is(&locks, "held", 1).await;
    held.release().await?;
    locks.close().await;
    assert_eq!(etcd.keys("lock/")?, ["lock//cluster", "lock//cluster.format"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_try_may_outlive_its_runtime() -> Result<()> {
    let etcd = Etcd::start()?;
    // The undo waits for the outcome of the try, and for a quarter of this if none comes.
    let options = long().with_ttl(20 * HANG_TIMEOUT.get()).with_request_timeout(6 * HANG_TIMEOUT.get());
    let locks = connect(etcd.url(), options).await?;
    etcd.pause()?;
    tokio::task::block_in_place(|| {
        let other = runtime::Builder::new_current_thread().enable_all().build()?;
        let tried = async { time::timeout(scaled(Duration::from_millis(100)), locks.try_lock("a")).await };
        ensure!(other.block_on(tried).is_err(), "the server is paused");
        Ok(())
    })?;
    etcd.resume()?;
    Ok(soon("the key", locks.lock("a")).await?.release().await?)
}

/// Gives `guard` back, and keeps the thread until `is_over`. Returns whether that came.
fn compute_until(guard: LockGuard, is_over: &AtomicBool) -> bool {
    drop(guard);
    let begun = Instant::now();
    while !is_over.load(Ordering::Relaxed) && begun.elapsed() < HANG_TIMEOUT.get() {
        // why: a computation, which no condition ends but its own
        thread::sleep(Duration::from_millis(1));
    }
    is_over.load(Ordering::Relaxed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn a_thread_that_computes_keeps_no_key() -> Result<()> {
    let etcd = Etcd::start()?;
    // No request is given up while the thread computes.
    let options = long().with_ttl(20 * HANG_TIMEOUT.get()).with_request_timeout(2 * HANG_TIMEOUT.get());
    let locks = connect(etcd.url(), options).await?;
    for gives_up in [false, true] {
        let guard = locks.lock("a").await?;
        let waiting = waiter(&locks, "a", 1).await;
        // The server lists the waiter before the waiter has read the response. That response arrives in this runtime,
        // which the computation may block, so make some round trips over the same connection first.
        usable(&locks, "c").await;
        let (is_over, locks) = (Arc::new(AtomicBool::new(false)), locks.clone());
        let computing = tokio::spawn({
            let is_over = Arc::clone(&is_over);
            async move {
                // The last that the thread does with the connection, which it must not keep.
                if gives_up {
                    assert!(poll_once(pin!(locks.try_lock("b"))).is_pending());
                } else {
                    let _ = locks.try_lock("b").await;
                }
                compute_until(guard, &is_over)
            }
        });
        let handed_over = served(waiting).await;
        is_over.store(true, Ordering::Relaxed);
        ensure!(computing.await?, "the waiter waited for the end of the computation");
        handed_over.release().await?;
    }
    Ok(())
}
