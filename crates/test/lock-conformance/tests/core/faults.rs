//! What lock-core promises of every store of leases, while requests fail in every way.

use std::future;

use super::*;

const TTL: Duration = Duration::from_secs(30);
const REQUEST: Duration = Duration::from_millis(300);

/// A server, and one client to which things happen.
struct Scene {
    server: MemoryServer,
    faults: Faults,
    locker: Faulty,
    key: Key,
}

impl Scene {
    fn new(options: &Options) -> Self {
        let (server, faults) = (MemoryServer::default(), Faults::default());
        let locker = faulty(&server, &faults, options);
        Self { server, faults, locker, key: Key::new("orders/42").unwrap() }
    }

    async fn try_lock(&self) -> lock_core::Result<Option<LockGuard>> {
        self.locker.try_lock(self.key.as_str()).await
    }

    async fn take(&self) -> LockGuard {
        self.try_lock().await.expect("a try without faults").expect("the key is free")
    }

    /// Waits until the server knows nothing of the key.
    async fn cleared(&self) {
        becomes("traces", 0, || Ok(self.server.traces(&self.key))).await;
    }

    /// Closes the locker, which waits for undos and repeated releases.
    async fn closed(&self) {
        soon("close", self.locker.close()).await;
    }
}

fn patient() -> Options {
    Options::default().with_ttl(TTL).with_request_timeout(REQUEST)
}

/// An undo that fails, or whose reply is lost, is repeated until the server has confirmed it.
#[tokio::test(flavor = "multi_thread")]
async fn an_undo_is_repeated_until_it_is_confirmed() {
    let scene = Scene::new(&patient());
    scene.faults.next(Operation::Acquire, Fault::LoseReply, 1);
    for fault in [Fault::Error, Fault::Hang, Fault::Error, Fault::LoseReply, Fault::LoseReply] {
        scene.faults.next(Operation::Undo, fault, 1);
    }
    assert_eq!(scene.try_lock().await.unwrap_err().kind(), ErrorKind::Unavailable);
    scene.closed().await;
    assert_eq!(scene.server.traces(&scene.key), 0, "after close nothing is left");
}

/// A grant that comes so late that little of its lease is left is given back.
#[tokio::test(flavor = "multi_thread")]
async fn a_grant_that_comes_too_late_is_given_back() {
    let scene = Scene::new(&patient().with_min_validity(Duration::from_millis(29_300)));
    scene.faults.next(Operation::Acquire, Fault::Delay(REQUEST * 2 / 3), 1);
    let error = scene.try_lock().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error:?}");
    scene.cleared().await;
}

/// A renewal that hangs does not delay the release of its lock, nor the renewal of others.
#[tokio::test(flavor = "multi_thread")]
async fn a_hung_renewal_delays_nothing() {
    let options = patient().with_renew_every(Duration::from_millis(20)).with_request_timeout(TTL / 3);
    let scene = Scene::new(&options);
    scene.faults.next(Operation::Renew, Fault::Hang, 1);
    let guard = scene.take().await;
    // why: gives the renewal the time to be hanging
    time::sleep(Duration::from_millis(100)).await;
    soon("a release beside a hung renewal", guard.release()).await.unwrap();
    assert_eq!(scene.server.traces(&scene.key), 0, "after the release nothing is left");
}

/// A few renewals that fail are made up for in time.
#[tokio::test(flavor = "multi_thread")]
async fn a_few_failed_renewals_lose_nothing() {
    let scene = Scene::new(&brief());
    for fault in [Fault::Error, Fault::LoseReply, Fault::Hang] {
        scene.faults.next(Operation::Renew, fault, 1);
    }
    let guard = scene.take().await;
    // why: several renewals must have failed by then
    time::sleep(Duration::from_millis(1_500)).await;
    assert!(guard.is_held(), "three failed renewals of many leave the lock held: {:?}", guard.loss_reason());
    guard.release().await.unwrap();
}

/// A release whose reply was lost fails as unavailable; the key is free and nothing else is freed.
#[tokio::test(flavor = "multi_thread")]
async fn a_release_whose_reply_was_lost_frees_once() {
    let scene = Scene::new(&patient());
    let guard = scene.take().await;
    scene.faults.next(Operation::Release, Fault::LoseReply, 1);
    scene.faults.next(Operation::Undo, Fault::Delay(REQUEST / 3), 1);
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Unavailable);
    let next = scene.take().await;
    scene.closed().await;
    next.verify().await.expect("the repeated release leaves the next hold");
    next.release().await.unwrap();
}

/// A leader that loses its lock in an outage leads again after the outage, of which the log has one line.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_leads_again_after_an_outage() {
    log::capture();
    let (scene, mut terms) = (Scene::new(&brief()), 0);
    let work = |term| {
        terms += 1;
        let has_lost = terms > 1;
        if !has_lost {
            scene.faults.next(Operation::Renew, Fault::Error, usize::MAX);
            scene.faults.next(Operation::Acquire, Fault::Error, 3);
        }
        async move { if has_lost { term } else { future::pending().await } }
    };
    let locker = scene.locker.retrying(Backoff::new(Duration::from_millis(1), REQUEST).unwrap());
    let led = soon("the end of the outage", locker.lead("scheduler", work)).await;
    let term = led.expect("errors that may pass are waited out");
    assert!(term.fencing_token().get() > 1, "another hold than the first: {term:?}");
    let mut lines = log::warnings_containing("scheduler");
    lines.retain(|line| line.contains("cannot join the leader election"));
    assert_eq!(lines.len(), 1, "one outage, whatever the number of tries: {lines:?}");
}

/// The second `lock` of a task waits for ever, and the log says why.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_locked_twice_is_logged() {
    log::capture();
    let locker = memory(&MemoryServer::default(), &brief());
    let first = locker.lock("twice").await.unwrap();
    let second = lock_conformance::wait(&locker, "twice");
    becomes("a warning", true, || Ok(!log::warnings_containing("twice").is_empty())).await;
    assert!(!second.is_finished(), "the key must still be held: {:?}", first.loss_reason());
}
