//! The scoped forms and the blocking API in the situations that a real backend cannot easily be put in. The
//! conformance suite covers the ordinary cases.

use std::{
    future,
    panic::{self, AssertUnwindSafe},
    pin::pin,
    sync::{Arc, Mutex, mpsc},
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
    time::Duration,
};

use futures_util::FutureExt;
use lock_core::{
    AnyLocker, BlockingLocker, Error, ErrorKind, FencingToken, Key, LockGuard, Locker, LossReason, Once,
    OptionalExt, Result, Run,
    backend::{
        Backend, BootInstant, BoxFuture, Hold, Release, RetryPolicy, Validity, WaitingBackend,
        background_runtime,
    },
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
};

/// Far longer than any test takes.
const LONG: Duration = Duration::from_secs(60);

/// Grants every key, and records how each lock was released.
#[derive(Clone)]
struct Stub {
    validity: Arc<Validity>,
    release_error: Option<ErrorKind>,
    events: Arc<Mutex<Vec<&'static str>>>,
    retry_policy: Arc<RetryPolicy>,
}

impl Stub {
    fn new(ttl: Duration, release_error: Option<ErrorKind>) -> Self {
        let validity = Arc::new(Validity::until(BootInstant::now().after(ttl)));
        Self { validity, release_error, events: Arc::default(), retry_policy: Arc::default() }
    }

    fn locker(&self) -> Locker<Self> {
        Locker::new(self.clone())
    }

    fn guard(&self, key: Key) -> LockGuard {
        LockGuard::new(Arc::new(StubHold(self.clone(), key)))
    }

    fn record(&self, event: &'static str) {
        self.events.lock().unwrap().push(event);
    }

    fn events(&self) -> Vec<&'static str> {
        self.events.lock().unwrap().clone()
    }
}

impl Backend for Stub {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::Locker)
    }

    fn retry_policy(&self) -> &RetryPolicy {
        &self.retry_policy
    }

    async fn try_lock(&self, key: Key) -> Result<Option<LockGuard>> {
        Ok(Some(self.guard(key)))
    }

    async fn read_record(&self, _: &Key) -> Result<Option<String>> {
        Ok(None)
    }

    async fn close(&self) {
        self.record("closed");
    }
}

impl WaitingBackend for Stub {
    async fn lock(&self, key: Key) -> Result<LockGuard> {
        Ok(self.guard(key))
    }
}

struct StubHold(Stub, Key);

impl Hold for StubHold {
    fn key(&self) -> &Key {
        &self.1
    }

    fn fencing_token(&self) -> FencingToken {
        FencingToken::new(1)
    }

    fn remaining(&self) -> Duration {
        self.0.validity.remaining()
    }

    fn loss(&self) -> Option<LossReason> {
        self.0.validity.reason()
    }

    fn lost(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.validity.ended())
    }

    fn verify(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(future::ready(Ok(())))
    }

    fn release(self: Arc<Self>) -> Release {
        self.0.record("released");
        Release::Done(self.0.release_error.map_or(Ok(()), |kind| Err(Error::new(kind, "release failed"))))
    }

    fn abandon(self: Arc<Self>) {
        self.0.record("abandoned");
    }
}

#[tokio::test]
async fn with_lock_releases_and_reports_the_most_important_result() {
    use ErrorKind::{InvalidInput as WorkFailed, Lost, Unavailable};
    for (returned, is_lost, release_error, expected) in [
        (Ok(7), false, None, Ok(7)),
        (Ok(7), false, Some(Unavailable), Ok(7)),
        (Ok(7), false, Some(Lost), Err(Lost)),
        (Ok(7), true, None, Err(Lost)),
        (Err(WorkFailed), false, None, Err(WorkFailed)),
        (Err(WorkFailed), false, Some(Unavailable), Err(WorkFailed)),
        (Err(WorkFailed), true, Some(Lost), Err(WorkFailed)),
    ] {
        for is_blocking in [false, true] {
            let stub = Stub::new(LONG, release_error);
            let work = || {
                if is_lost {
                    stub.validity.end(LossReason::NotOwner);
                }
                returned.map_err(|kind| Error::new(kind, "work failed"))
            };
            let result: Result<u8> = if is_blocking {
                stub.locker().blocking().with_lock("a", |_| work())
            } else {
                stub.locker().with_lock("a", async |_| work()).await
            };
            let case = (returned, is_lost, release_error, is_blocking);
            assert_eq!(result.map_err(|error| error.kind()), expected, "{case:?}");
            assert_eq!(stub.events(), ["released"], "{case:?}");
        }
    }
}

#[tokio::test]
async fn a_panic_continues_after_the_release() {
    let stub = Stub::new(LONG, None);
    let locks = stub.locker();
    let work = locks.with_lock::<(), Error>("a", async |_| panic!("async"));
    let payload = AssertUnwindSafe(work).catch_unwind().await.unwrap_err();
    assert_eq!(payload.downcast_ref(), Some(&"async"));
    let work = || locks.blocking().with_lock::<(), Error>("a", |_| panic!("blocking"));
    panic::catch_unwind(AssertUnwindSafe(work)).unwrap_err();
    assert_eq!(stub.events(), ["released", "released"]);
}

#[tokio::test]
async fn a_cancelled_with_lock_releases_in_the_background() {
    let stub = Stub::new(LONG, None);
    assert!(
        stub.locker()
            .with_lock("a", async |_| future::pending::<Result<()>>().await)
            .now_or_never()
            .is_none()
    );
    assert_eq!(stub.events(), ["abandoned"]);
}

/// Async closures that borrow easily make a future `!Send`, so this test is mostly about compiling.
#[tokio::test]
async fn with_lock_can_be_spawned_while_it_borrows() -> anyhow::Result<()> {
    async fn save(order: &str, _: &LockGuard) -> std::io::Result<usize> {
        Ok(order.len())
    }
    async fn handler<B: WaitingBackend>(
        locks: &Locker<B>,
        order: &str,
        log: &mut Vec<&str>,
    ) -> anyhow::Result<usize> {
        locks
            .with_lock(format!("orders/{order}"), async |outer| {
                log.push("locked");
                locks.with_lock(order, async |_| anyhow::Ok(save(order, outer).await?)).await?;
                Ok(save(order, outer).await?)
            })
            .await
    }
    let locks = Stub::new(LONG, None).locker();
    let any = AnyLocker::from(locks.clone());
    let order = String::from("42");
    let task = tokio::spawn(async move {
        handler(&locks, &order, &mut Vec::new()).await?;
        handler(&any, &order, &mut Vec::new()).await?;
        any.with_lock(&order, async |guard| anyhow::Ok(save(&order, guard).await?)).await
    });
    assert_eq!(task.await??, 2);
    Ok(())
}

#[tokio::test]
async fn every_recipe_can_be_spawned_while_it_borrows() -> anyhow::Result<()> {
    async fn push<'a>(log: &mut Vec<&'a str>, entry: &'a str, _: &impl Sync) -> Result<()> {
        log.push(entry);
        Ok(())
    }
    async fn handler<B: WaitingBackend>(locks: &Locker<B>, key: &str) -> Result<usize> {
        let mut log = Vec::new();
        let permit = locks.permits(key, 1).acquire().await?;
        permit.run_and_release(async |permit| push(&mut log, key, permit).await).await?;
        locks.lock_all([key, "b"]).await?.run_and_release(async |all| push(&mut log, key, all).await).await?;
        locks.lock_all_timeout([key, "b"], LONG).await.optional()?;
        // The stub has no shared locks, and cannot record a run.
        locks.with_lock_shared(key, async |guard| push(&mut log, key, guard).await).await.unwrap_err();
        if let Once::Mine(job) = locks.once(key, &Run::named("1")).await? {
            job.run_and_release(async |job| push(&mut log, key, job).await).await.unwrap_err();
        }
        locks.lead(key, |_| async { log.len() }).await
    }
    let stub = Stub::new(LONG, None);
    let (locks, key) = (stub.locker(), String::from("a"));
    let any = AnyLocker::from(locks.clone());
    let task =
        tokio::spawn(async move { anyhow::Ok([handler(&locks, &key).await?, handler(&any, &key).await?]) });
    assert_eq!(task.await??, [3, 3]);
    Ok(())
}

#[tokio::test]
async fn term_reports_a_loss_while_the_work_blocks_its_thread() {
    let stub = Stub::new(LONG, None);
    let (sender, receiver) = mpsc::channel();
    let locks = stub.locker();
    let mut leader = pin!(locks.lead("a", |term| {
        sender.send(term).unwrap();
        future::pending::<()>()
    }));
    // The leader is never polled again.
    assert!(leader.as_mut().now_or_never().is_none());
    let term = receiver.recv().unwrap();
    let mut lost = pin!(term.lost());
    assert!(lost.as_mut().now_or_never().is_none());
    stub.validity.end(LossReason::NotOwner);
    tokio::time::timeout(LONG / 2, lost).await.expect("the loss should be reported");
}

#[test]
fn run_detects_an_expired_lease_outside_tokio() -> Result<()> {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let guard = Stub::new(Duration::from_millis(200), None).guard(Key::new("a")?);
    let mut run = pin!(guard.run(future::pending::<()>()));
    loop {
        if let Poll::Ready(result) = run.as_mut().poll(&mut Context::from_waker(&waker)) {
            assert_eq!(result.unwrap_err().kind(), ErrorKind::Lost);
            return Ok(());
        }
        thread::park();
    }
}

#[test]
fn only_the_last_clone_of_a_connected_locker_closes_it() -> Result<()> {
    let stub = Stub::new(LONG, None);
    drop(stub.locker().blocking());
    let locks = BlockingLocker::connect(async { Ok(stub.locker()) })?;
    drop(locks.clone());
    drop(locks.lock("a")?);
    assert_eq!(stub.events(), ["released"]);
    drop(locks);
    assert_eq!(stub.events(), ["released", "closed"]);
    Ok(())
}

#[test]
fn wait_lost_distinguishes_a_timeout_from_a_loss() -> Result<()> {
    let stub = Stub::new(LONG, None);
    let guard = stub.locker().blocking().lock("a")?;
    assert!(!guard.wait_lost(Duration::ZERO));
    stub.validity.cap(BootInstant::now().after(Duration::from_millis(50)));
    assert!(guard.wait_lost(Duration::MAX));
    guard.release()
}

#[tokio::test]
async fn the_background_thread_never_waits_for_itself() -> Result<()> {
    let stub = Stub::new(LONG, None);
    let locks = BlockingLocker::connect(async { Ok(stub.locker()) })?;
    let guard = locks.lock("a")?;
    let (sender, receiver) = mpsc::channel();
    let shared = stub.clone();
    background_runtime()?.spawn(async move {
        let connected = BlockingLocker::connect(async { Ok(shared.locker()) });
        let errors = [locks.lock("b").err(), guard.verify().err(), connected.err()];
        drop((guard, locks));
        sender.send(errors.map(|error| error.map(|error| error.kind())))
    });
    // A `drop` that waited would take longer than this.
    let kinds = receiver.recv_timeout(lock_core::Options::MAX_DEFAULT_REQUEST_TIMEOUT);
    assert_eq!(kinds, Ok([Some(ErrorKind::Unsupported); 3]));
    background_runtime()?.spawn(tokio::task::yield_now()).await.unwrap();
    assert_eq!(stub.events(), ["released", "closed"]);
    Ok(())
}
