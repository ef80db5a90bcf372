//! What a `TestLocker` simulates.

use lock_core::{
    Evict, Once, OptionalExt, Run,
    backend::{no_records, no_shared_locks},
    inspect::{Scope, TokenOrder, Waiting},
};
use tokio::time::{self, Instant};

use super::*;

#[tokio::test]
async fn a_key_that_is_lost_goes_to_the_next_waiter() {
    let locks = TestLocker::new();
    assert!(!locks.lose("a"), "the key is free");
    let first = locks.lock("a").await.unwrap();
    let (second, was_held) = tokio::join!(locks.lock("a"), async { locks.lose("a") });
    let second = second.unwrap();
    assert!(was_held && !first.is_held() && second.is_held());
    assert!(second.fencing_token() > first.fencing_token());
    assert_eq!(first.release().await.unwrap_err().kind(), ErrorKind::Lost);
    assert!(locks.try_lock("a").await.optional().unwrap().is_none(), "the second guard still holds it");
    second.release().await.unwrap();
    drop(locks.try_lock("a").await.unwrap());
}

#[tokio::test]
async fn a_run_whose_lock_was_lost_is_not_done() {
    let locks = TestLocker::new();
    let run = Run::named("1");
    let Once::Mine(guard) = locks.once("report", &run).await.unwrap() else {
        panic!("the run is already done")
    };
    assert!(locks.lose("report"));
    assert_eq!(guard.done().await.unwrap_err().kind(), ErrorKind::Lost);
    let Once::Mine(guard) = locks.once("report", &run).await.unwrap() else {
        panic!("the run is already done")
    };
    guard.done().await.unwrap();
    assert!(matches!(locks.once("report", &run).await.unwrap(), Once::Done(_)));
}

#[tokio::test]
async fn a_run_stays_pending_if_its_failure_cannot_be_recorded() -> anyhow::Result<()> {
    let locks = TestLocker::new();
    let run = Run::named("1");
    let Once::Mine(job) = locks.once("report", &run).await? else { panic!("the run is already done") };
    job.run_and_release(async |job| {
        locks.fail_with(Some(ErrorKind::Unavailable));
        job.mark_failed("no paper").await.unwrap_err();
        locks.fail_with(None);
        anyhow::Ok(())
    })
    .await?;
    assert!(matches!(locks.once("report", &run).await?, Once::Mine(_)));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_slow_acquire_can_be_cancelled() {
    let locks = TestLocker::new();
    locks.delay(Duration::from_secs(60));
    assert!(time::timeout(Duration::from_secs(1), locks.lock("a")).await.is_err());
    locks.delay(Duration::ZERO);
    drop(locks.try_lock("a").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn an_evicted_lock_stays_locked_for_one_ttl() -> anyhow::Result<()> {
    let locks = TestLocker::new();
    let ann = Identity::here("ann");
    let guard = locks.named("web-1").lock("a").await?;
    let holder = locks.holder("a").await?.unwrap();
    assert_eq!(holder.identity.as_ref().unwrap().name, "web-1");
    assert!(locks.readers("a").await?.is_empty());
    let start = Instant::now();
    assert!(locks.evict(&holder, Evict::ToldFirst, ann.clone()).await?);
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Lost);
    assert!(locks.holders(None).await?.holders[0].is_evicted);
    assert_eq!(locks.last_eviction("a").await?.unwrap().by, ann);

    let next = locks.lock("a").await?;
    assert_eq!(start.elapsed().as_secs(), 10);
    assert!(!locks.evict(&holder, Evict::AtOnce, ann).await? && next.is_held());
    assert_eq!(locks.holder("a").await?.unwrap().identity, None);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn readers_are_evicted_separately_or_together() -> anyhow::Result<()> {
    let locks = TestLocker::new();
    let [first, second, third] =
        [locks.lock_shared("a").await?, locks.lock_shared("a").await?, locks.lock_shared("a").await?];
    let readers = locks.readers("a").await?;
    assert!(locks.evict_reader(&readers[0], Evict::ToldFirst, Identity::here("ann")).await?);
    assert!(!first.is_held() && second.is_held());
    let holder = locks.holder("a").await?.unwrap();
    assert_eq!((&holder.reader_id, holder.readers), (&readers[1].reader_id, Some(2)));
    assert!(locks.readers("a").await?[0].is_evicted);
    drop(first);
    assert_eq!(locks.readers("a").await?.len(), 2);
    assert!(locks.evict(&holder, Evict::AtOnce, Identity::here("ann")).await?);
    assert!(!second.is_held() && !third.is_held() && locks.try_lock("a").await.optional()?.is_some());
    Ok(())
}

#[tokio::test]
async fn an_outage_fails_waiters_and_listings() {
    let locks = TestLocker::new();
    let guard = locks.lock("a").await.unwrap();
    let (waiter, ()) = tokio::join!(biased; locks.lock("a"), async {
        locks.fail_with(Some(ErrorKind::Unavailable));
        drop(guard);
    });
    assert_eq!(waiter.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(locks.holder("a").await.unwrap_err().kind(), ErrorKind::Unavailable);
}

const MINIMAL: Capabilities =
    Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::ServerData).with_listing_only();

#[tokio::test]
async fn calls_outside_the_capabilities_are_rejected() {
    let locks = TestLocker::with_capabilities(MINIMAL);
    let guard = locks.lock("a").await.unwrap();
    for (error, expected) in [
        (locks.lock_shared("a").await.unwrap_err(), no_shared_locks()),
        (locks.try_lock_shared("a").await.optional().unwrap_err(), no_shared_locks()),
        (locks.once("a", &Run::named("1")).await.unwrap_err(), no_records()),
    ] {
        assert_eq!(error.to_string(), expected.with_key(guard.key()).to_string());
    }
    assert_eq!(locks.permits("b", 65).acquire().await.unwrap_err().kind(), ErrorKind::InvalidInput);
    let holder = locks.holder("a").await.unwrap().unwrap();
    let evicted = locks.evict(&holder, Evict::AtOnce, Identity::here("ann")).await;
    assert_eq!(evicted.unwrap_err().kind(), ErrorKind::Unsupported);
}

#[tokio::test]
async fn closing_a_client_only_fails_its_own_calls() {
    let locks = TestLocker::with_capabilities(MINIMAL);
    let _held = (locks.lock("a").await.unwrap(), locks.permits("b", 1).acquire().await.unwrap());
    let client = locks.named("web-1");
    let permits = client.permits("b", 1);
    let (guard, permit, ()) = tokio::join!(biased; client.lock("a"), permits.acquire(), client.close());
    assert_eq!([guard.unwrap_err().kind(), permit.unwrap_err().kind()], [ErrorKind::Closed; 2]);
    drop(locks.try_lock("c").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_guard_is_only_woken_by_its_loss() {
    let locks = TestLocker::new();
    let guard = locks.lock("a").await.unwrap();
    let mut lost = tokio_test::task::spawn(guard.lost());
    assert!(lost.poll().is_pending());
    time::sleep(Duration::from_secs(60)).await; // why: paused time, in which a timer would fire
    assert!(!lost.is_woken());
    assert!(locks.lose_with("a", LossReason::SessionEnded) && lost.is_woken());
    assert!(guard.verify().await.unwrap_err().to_string().contains("session"));
}

#[tokio::test]
async fn two_simulated_servers_are_not_mistaken_for_one() {
    let servers = Capabilities::new(Scope::Servers, Waiting::Fifo, TokenOrder::Cluster);
    let [new, old] = [servers; 2].map(TestLocker::with_capabilities);
    let _held = old.lock("a").await.unwrap();
    assert!(new.also_locking(old).try_lock("a").await.optional().unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_simulated_outage_fails_a_job_immediately() {
    let locks = TestLocker::new();
    let Ok(Once::Mine(job)) = locks.once("report", &Run::named("1")).await else {
        panic!("the run is pending")
    };
    locks.fail_with(Some(ErrorKind::Unavailable));
    let recorded = time::timeout(Duration::from_secs(1), job.done()).await.unwrap();
    assert_eq!(recorded.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_detached_lock_is_resumed_once_or_expires() -> anyhow::Result<()> {
    let (locks, minute) = (TestLocker::new(), Duration::from_secs(60));
    let failure = async |ticket: &str| locks.resume("a", ticket).await.unwrap_err().kind();
    let guard = locks.lock("a").await?;
    let first = guard.fencing_token();
    guard.detach("job", minute).await?;
    let mut waiter = Box::pin(locks.lock("a"));
    time::timeout(minute / 4, &mut waiter).await.unwrap_err();
    let holder = locks.holder("a").await?.unwrap();
    assert_eq!((holder.is_detached_with("job"), holder.free_in), (true, Some(minute * 3 / 4)));

    let guard = locks.named("worker").resume("a", "job").await?;
    let second = guard.fencing_token();
    assert_eq!((failure("job").await, failure("other").await), (ErrorKind::Busy, ErrorKind::Lost));
    guard.detach("job", minute).await?;
    let start = Instant::now();
    let next = waiter.await?;
    assert_eq!((start.elapsed(), failure("job").await), (minute, ErrorKind::Lost));
    assert!(first < second && second < next.fencing_token());

    next.detach("job", minute).await?;
    assert!(locks.lose("a"));
    assert_eq!(failure("job").await, ErrorKind::Lost);
    let unsupported = TestLocker::with_capabilities(crate::LocalLocker::CAPABILITIES).lock("a").await?;
    assert_eq!(unsupported.detach("job", minute).await.unwrap_err().kind(), ErrorKind::Unsupported);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_lost_and_freed_at_its_hold_limit() -> lock_core::Result<()> {
    let locks = TestLocker::new();
    let hung = locks.lock("job").await?;
    hung.limit_hold(Duration::from_secs(1))?;
    hung.limit_hold(Duration::from_secs(60))?;
    assert!(locks.lock_timeout("job", Duration::from_secs(30)).await.optional()?.is_none());
    let _next = locks.lock("job").await?;
    assert_eq!(hung.loss_reason(), Some(LossReason::MaxHold));
    Ok(())
}
