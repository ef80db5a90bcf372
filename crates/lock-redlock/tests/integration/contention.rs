//! Many who want one lock: they split the votes, hang up, and cost the servers little.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use test_cluster::{scaled, timing::TIMED_OUT};
use tokio::{sync::Barrier, task::JoinSet};

use crate::common::*;

/// Has so many contenders take the lock ten times each, one at a time, and returns what comes of it.
pub(crate) async fn take_turns(set: &Set, contenders: u64) -> Result<impl Future<Output = Result<()>>> {
    let inside = Arc::new(AtomicU64::new(0));
    let mut crowd = JoinSet::new();
    for _ in 0..contenders {
        let (locks, inside) = (set.locker(patient()).await?, Arc::clone(&inside));
        crowd.spawn(async move {
            let mut newest = 0;
            for _ in 0..10 {
                let guard = locks.lock(KEY).await?;
                assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two are in at once");
                assert!(guard.fencing_token().get() > newest, "tokens grow");
                newest = guard.fencing_token().get();
                tokio::task::yield_now().await;
                inside.fetch_sub(1, Ordering::SeqCst);
                guard.release().await?;
            }
            anyhow::Ok(())
        });
    }
    Ok(async move { soon("all turns", crowd.join_all()).await.into_iter().collect() })
}

/// Even on a busy machine the contest is settled within a fraction of the request timeout.
fn unhurried() -> Options {
    Options::default()
        .with_ttl(scaled(Duration::from_secs(60)))
        .with_request_timeout(scaled(Duration::from_secs(10)))
}

/// All try once, at the same moment, and none comes back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_a_crowd_wins() -> Result<()> {
    const TRIES: usize = 40;
    let set = Set::start(5)?;
    let clients = try_join_all((0..100).map(|_| set.locker(unhurried()))).await?;
    let mut lost = 0;
    for _ in 0..TRIES {
        let (start, mut crowd) = (Arc::new(Barrier::new(clients.len())), JoinSet::new());
        for locks in clients.clone() {
            let start = Arc::clone(&start);
            crowd.spawn(async move {
                start.wait().await;
                locks.try_lock(KEY).await
            });
        }
        let tried = crowd.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
        let mut winners: Vec<_> = tried.into_iter().flatten().collect();
        assert!(winners.len() <= 1, "two hold the key at once");
        match winners.pop() {
            Some(winner) => winner.release().await?,
            None => lost += 1,
        }
        // The next contest begins with a free key.
        set.has_votes(0).await;
    }
    // A winner is only guaranteed if no server is much slower than the others.
    assert_eq!(lost, 0, "{TIMED_OUT} {lost} of {TRIES} contests had no winner");
    Ok(())
}

/// Each undo would double what a crowd costs the servers that all want the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_try_needs_no_undo() -> Result<()> {
    const TRIES: u64 = 100;
    let set = Set::start(5)?;
    let (holder, rival) = (set.locker(unhurried()).await?, set.locker(unhurried()).await?);
    let guard = holder.lock(KEY).await?;
    set.has_votes(5).await;
    let before = set.requests().iter().sum::<u64>();
    for _ in 0..TRIES {
        assert!(rival.try_lock(KEY).await?.is_none(), "it is held");
    }
    // Nothing is left to undo.
    rival.close().await;
    let requests = set.requests().iter().sum::<u64>() - before;
    // A server that is late on a busy machine is not waited for.
    assert!(
        requests < TRIES * 5 * 3 / 2,
        "{TIMED_OUT} {requests} requests for {TRIES} refusals by 5 servers"
    );
    Ok(guard.release().await?)
}

const CALLERS: usize = 200;

/// All want the lock, and have gone after a moment, with the answers of these servers under way.
async fn hang_up(set: &Set, servers: std::ops::Range<usize>, locks: &RedlockLocker) {
    set.delay(servers.clone(), ToClient, Delay(Duration::from_millis(20)));
    join_all((0..CALLERS).map(|_| time::timeout(Duration::from_millis(5), locks.try_lock(KEY)))).await;
    set.delay(servers, ToClient, Pass);
}

/// What one server does not confirm is not asked of the others again and again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undos_beside_a_frozen_server_cost_little() -> Result<()> {
    let set = Set::start(3)?;
    let locks = set.locker(patient()).await?;
    cycle(&locks).await?;
    set.silence().await;
    set.servers[0].pause()?;
    hang_up(&set, 1..3, &locks).await;
    let asked = || set.requests()[1..].iter().sum::<u64>();
    let before = asked();
    // why: what is repeated without end is seen only while time passes
    time::sleep(scaled(Duration::from_secs(5))).await;
    let asked = asked() - before;
    ensure!(asked <= 2 * 3 * CALLERS as u64, "{asked} requests to two servers undid {CALLERS} tries");
    set.servers[0].resume()?;
    set.has_votes(0).await;
    Ok(())
}
