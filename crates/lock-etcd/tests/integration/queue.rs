//! The queue: what each step costs, who holds a key, what becomes of those who are evicted, and records.

use std::collections::{HashMap, HashSet};

use futures_util::{StreamExt, stream::FuturesUnordered};
use lock_etcd::{
    Once, Run,
    etcd_client::{Client, LeaseGrantOptions, PutOptions, Txn, TxnOp},
    lock_core::{Evict, Identity, LockHolder},
};
use test_cluster::scaled;

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_step_costs_one_request() -> Result<()> {
    const WAITERS: usize = 100;
    let etcd = Etcd::start()?;
    // So many requests at once take a busy machine a while.
    let locks = connect(etcd.url(), long().with_request_timeout(HANG_TIMEOUT.get())).await?;
    // The stream of watches is opened for the first hold that lasts, and stays open.
    let lasting = locks.lock("lasting").await?;
    watched(&etcd, 1).await;
    // A hold that is older than a moment is watched, which is one request more; on a busy machine some are so old.
    let mut cheapest = u64::MAX;
    for _ in 0..10 {
        let before = etcd.requests()?;
        let guard = locks.lock("a").await?;
        ensure!(locks.try_lock("a").await?.is_none());
        guard.release().await?;
        cheapest = cheapest.min(etcd.requests()? - before);
    }
    assert_eq!(cheapest, 3, "an acquire, a refused try and a release");
    let waiters: Vec<_> = (0..WAITERS).map(|_| wait(&locks, "lasting")).collect();
    queue_is(&locks, "lasting", WAITERS + 1).await;
    let before = etcd.requests()?;
    lasting.release().await?;
    // Each turn has a limit of its own, since all together take a busy machine long.
    let mut waiters: FuturesUnordered<_> = waiters.into_iter().collect();
    while let Some(guard) = soon("the next turn", waiters.next()).await {
        guard??.release().await?;
    }
    // Each looks when its watch stands, when it is told, and releases.
    let requests = usize::try_from(etcd.requests()? - before)?;
    ensure!(requests <= 4 * WAITERS + 1, "{requests} requests for {WAITERS} hand-overs");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_and_names_are_not_left() -> Result<()> {
    let etcd = Etcd::start()?;
    let locks = connect(etcd.url(), long()).await?;
    let mut names = HashSet::new();
    for _ in 0..20 {
        let guard = locks.lock("a").await?;
        ensure!(locks.try_lock("a").await?.is_none());
        names.extend(locks.queue("a").await?.into_iter().map(|entry| entry.owner));
        guard.release().await?;
    }
    assert_eq!(
        names.len(),
        1,
        "etcd keeps each name until its history is compacted, and looks pass over them"
    );
    let guard = locks.lock("a").await?;
    watched(&etcd, 1).await;
    let waiting = wait(&locks, "a");
    // That of the holder; two of the waiter for the end of that hold, and soon one for its own place.
    watched(&etcd, 4).await;
    guard.release().await?;
    let guard = served(waiting).await;
    watched(&etcd, 1).await;
    guard.release().await?;
    watched(&etcd, 0).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_queues_again_is_behind() -> Result<()> {
    let (etcd, proxy, other) = proxied(long()).await?;
    let one = connect(etcd.url(), long()).await?;
    // The stream of watches stands.
    assert_handoff(&one, &other, "a").await;
    for _ in 0..3 {
        let guard = one.lock("a").await?;
        proxy.set(ToServer, Delay(scaled(Duration::from_millis(300))));
        // Its entry is made long before its watch is.
        let waiting = waiter(&other, "a", 1).await;
        guard.release().await?;
        // The predecessor queues again under its name.
        let again = waiter(&one, "a", 1).await;
        proxy.set(ToServer, Pass);
        served(waiting).await.release().await?;
        served(again).await.release().await?;
    }
    Ok(())
}

async fn holder(locks: &EtcdLocker) -> Result<LockHolder> {
    locks.holder("a").await?.context("nobody holds it")
}

fn ann() -> Identity {
    Identity::here("ann")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_evicted_may_release_early() -> Result<()> {
    let etcd = Etcd::start()?;
    let (holding, other) = (connect(etcd.url(), long()).await?, connect(etcd.url(), long()).await?);
    // It hears of its eviction without asking, once its watch stands, or when it asks.
    for asks in [true, false] {
        let guard = holding.lock("a").await?;
        let waiting = waiter(&other, "a", 1).await;
        ensure!(other.evict(&holder(&other).await?, Evict::ToldFirst, ann()).await?);
        if asks {
            assert_rejected(guard.verify().await, ErrorKind::Lost, "");
        }
        soon("the loss", guard.lost()).await;
        let kept = holder(&other).await?;
        assert_eq!(
            (kept.fencing_token, kept.identity.as_ref()),
            (guard.fencing_token(), None),
            "nobody holds the key"
        );
        ensure!(!other.evict(&kept, Evict::ToldFirst, ann()).await?, "that would be for nothing");
        ensure!(!waiting.is_finished());
        drop(guard);
        served(waiting).await.release().await?;
        queue_is(&other, "a", 0).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_cannot_be_told_is_evicted_at_once() -> Result<()> {
    let etcd = Etcd::start()?;
    let (locks, mut earlier) =
        (connect(etcd.url(), long()).await?, Client::connect([etcd.url()], None).await?);
    // Earlier versions chose any number for a lease.
    let lease = earlier.lease_grant(600, Some(LeaseGrantOptions::new().with_id(0x1234_5678))).await?.id();
    let entry = format!("lock/a:{:032x}", 7);
    earlier.put(entry.as_str(), "", Some(PutOptions::new().with_lease(lease))).await?;
    let waiting = waiter(&locks, "a", 1).await;
    let seen = holder(&locks).await?;
    assert_rejected(locks.evict(&seen, Evict::ToldFirst, ann()).await, ErrorKind::Unsupported, "--now");
    assert_eq!(holder(&locks).await?.fencing_token, seen.fencing_token, "it still holds the key");
    ensure!(locks.evict(&seen, Evict::AtOnce, ann()).await?);
    Ok(served(waiting).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unanswered_eviction_takes_place_once() -> Result<()> {
    let (etcd, proxy, operator) = proxied(patient()).await?;
    let locks = connect(etcd.url(), long()).await?;
    for how in [Evict::ToldFirst, Evict::AtOnce] {
        let guard = locks.lock("a").await?;
        let seen = holder(&locks).await?;
        proxy.set(ToClient, Delay(scaled(Duration::from_millis(300))));
        let evicting = eventually("an answer", HANG_TIMEOUT.get(), || operator.evict(&seen, how, ann()));
        let losing = async {
            soon("the loss", guard.lost()).await;
            // The answer is still on its way.
            proxy.reset_all();
            proxy.set(ToClient, Pass);
        };
        let (evicted, ()) = tokio::join!(evicting, losing);
        ensure!(evicted, "{how:?}: the hold was ended, and whoever did it must know");
        drop(guard);
        queue_is(&locks, "a", 0).await;
        let next = locks.lock("a").await?;
        ensure!(!operator.evict(&seen, how, ann()).await?, "another holds the key by now");
        next.verify().await?;
        next.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_waiters_hide_no_holder() -> Result<()> {
    const WAITERS: u128 = 1_100;
    let etcd = Etcd::start()?;
    let (locks, mut client) =
        (connect(etcd.url(), patient()).await?, Client::connect([etcd.url()], None).await?);
    // Names sort against the order of making, and others use the prefix too.
    let entries = (0..WAITERS).map(|number| format!("lock/m:{:032x}", WAITERS - number));
    let keys = (0..1_500).map(|number| format!("lock/{number}:{number:032x}"));
    let others = ["lock/-:1", "lock/m", "lock/shop/a:1", "lock/~"].map(str::to_owned);
    let names: Vec<_> = entries.chain(keys).chain(others).collect();
    for some in names.chunks(100) {
        let puts: Vec<_> = some.iter().map(|name| TxnOp::put(name.as_str(), "", None)).collect();
        client.txn(Txn::new().and_then(puts)).await?;
    }
    client.put(b"lock/m\xff".as_slice(), "", None).await?;
    let first = locks.queue("m").await?[0].fencing_token;
    let (mut after, mut seen) = (None::<String>, HashMap::new());
    loop {
        let page = locks.holders(after.as_deref()).await?;
        seen.extend(page.holders.into_iter().map(|holder| (holder.key.to_string(), holder)));
        ensure!(page.next.is_none() || page.next > after, "{after:?} is followed by {:?}", page.next);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    let told = seen.get("m").map(|holder| (holder.fencing_token, holder.waiting));
    assert_eq!(told, Some((first, usize::try_from(WAITERS - 1).ok())));
    let missing: Vec<_> = (0..1_500).filter(|number| !seen.contains_key(&number.to_string())).collect();
    assert_eq!((missing, seen.len()), (vec![], 1_502), "and `-`, and no key of others");
    Ok(())
}

/// It outlives the session that wrote it. Its lock is kept for as long as a full database takes, so nobody else does
/// the run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_waits_for_space() -> Result<()> {
    log::capture();
    let etcd = Etcd::start()?;
    let locks = connect(etcd.url(), long()).await?;
    let Once::Mine(run) = locks.once("a", &Run::named("1")).await? else { panic!("nobody has done it") };
    set_no_space(&etcd, "ACTIVATE")?;
    let recording = tokio::spawn(run.done());
    becomes("a warning", true, || {
        let warned = log::warnings_containing(&etcd.address().to_string()).concat();
        Ok(warned.contains("cannot write the run history") && warned.contains("database is full"))
    })
    .await;
    ensure!(!recording.is_finished(), "it goes on trying");
    set_no_space(&etcd, "DEACTIVATE")?;
    soon("the record", recording).await??;
    let guard = locks.lock("a").await?;
    revoke(&etcd, &locks, "a").await?;
    soon("the loss", guard.lost()).await;
    ensure!(matches!(locks.once("a", &Run::named("1")).await?, Once::Done(_)));
    locks.forget_runs("a").await?;
    ensure!(etcd.keys("lock//run/")?.is_empty());
    Ok(())
}
