//! Renewals stay on schedule while many waiters are busy, and after a suspend. Released locks use no memory.

use std::{
    future,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use futures_util::{FutureExt, future::try_join_all};
use tokio::{
    runtime::Handle,
    sync::{Notify, oneshot},
    task::JoinSet,
    time,
};

use crate::{
    FencingToken, Key, LockGuard, Locker, Options, Result,
    backend::{
        AcquireReply, Backend, Claim, LeaseStore, Leased, Mode, ReleaseListener, Released, Renewal,
        WaitingStore, with_background,
    },
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
};

const HELD: &str = "held";
const WAITERS: usize = 5000;
const HOUR: Duration = Duration::from_secs(3600);

/// A server that grants [`HELD`], queues requests for every other key, and records what the locker does.
#[derive(Default)]
struct Server {
    renewals: AtomicUsize,
    /// The number of waiters that have started to wait for a notification.
    parked: AtomicUsize,
    /// If set, the next renewal notifies all waiters, and acquires get no response from then on.
    notify_at_renewal: AtomicBool,
    notification: Notify,
    /// The number of waiters that have run since the notification.
    resumed: AtomicUsize,
    /// The value of `resumed` when the renewal that sent the notification got its response.
    resumed_before_renewal: OnceLock<usize>,
    stalled_acquires: AtomicUsize,
    /// Releases never get a response.
    stalled_releases: AtomicUsize,
    /// Reads of a run history never get a response.
    stalled_reads: AtomicUsize,
    undos_in_flight: AtomicUsize,
    max_undos_in_flight: AtomicUsize,
    finished_undos: AtomicUsize,
}

impl LeaseStore for Arc<Server> {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::ServerData)
    }

    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        if claim.key().as_str() == HELD {
            return Ok(AcquireReply::Granted { token: FencingToken::new(1), ttl: claim.ttl() });
        }
        if self.resumed.load(SeqCst) > 0 {
            self.stalled_acquires.fetch_add(1, SeqCst);
            return future::pending().await;
        }
        Ok(AcquireReply::Queued { free_in: HOUR })
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal> {
        self.renewals.fetch_add(1, SeqCst);
        if self.notify_at_renewal.swap(false, SeqCst) {
            let (respond, response) = oneshot::channel();
            let server = Arc::clone(self);
            // Another thread wakes the waiters and then the renewal, while the background thread is blocked.
            let wake = move || {
                server.notification.notify_waiters();
                respond.send(())
            };
            tokio::spawn(async { thread::spawn(wake).join() });
            response.await.expect("the thread responds");
            self.resumed_before_renewal.get_or_init(|| self.resumed.load(SeqCst));
        }
        Ok(Renewal::Extended(claim.ttl()))
    }

    async fn release(&self, _: &Claim) -> Result<Released> {
        self.stalled_releases.fetch_add(1, SeqCst);
        future::pending().await
    }

    async fn undo(&self, _: &Claim, _: impl FnMut() + Send) -> Result<()> {
        self.max_undos_in_flight.fetch_max(self.undos_in_flight.fetch_add(1, SeqCst) + 1, SeqCst);
        time::sleep(Duration::from_millis(200)).await; // why: a slow server, at which requests pile up
        self.undos_in_flight.fetch_sub(1, SeqCst);
        self.finished_undos.fetch_add(1, SeqCst);
        Ok(())
    }

    async fn verify(&self, _: &Claim) -> Result<bool> {
        Ok(true)
    }

    async fn read_record(&self, _: &Key) -> Result<Option<String>> {
        self.stalled_reads.fetch_add(1, SeqCst);
        future::pending().await
    }
}

impl WaitingStore for Arc<Server> {
    fn listener(&self, _: &Key, _: Mode) -> impl ReleaseListener {
        Arc::clone(self)
    }
}

impl ReleaseListener for Arc<Server> {
    async fn listen(&mut self) -> Result<()> {
        Ok(())
    }

    async fn released(&mut self) {
        self.parked.fetch_add(1, SeqCst);
        self.notification.notified().await;
        self.resumed.fetch_add(1, SeqCst);
    }
}

fn locker(server: &Arc<Server>, renew_every: Duration) -> Result<Locker<Leased<Arc<Server>>>> {
    let options =
        Options::default().with_ttl(HOUR).with_request_timeout(HOUR / 10).with_renew_every(renew_every);
    Ok(Locker::new(Leased::new(Arc::clone(server), &options)?))
}

async fn wait_until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            time::sleep(Duration::from_millis(5)).await; // why: a bounded poll of a condition
        }
    };
    time::timeout(Duration::from_secs(60), poll).await.expect("the condition never became true");
}

/// Wakes [`WAITERS`] waiters during a renewal on the same locker, and returns once all of them have run.
async fn wake_all_waiters() -> Result<(Arc<Server>, JoinSet<Result<LockGuard>>)> {
    let server: Arc<Server> = Arc::default();
    let locks = locker(&server, Duration::from_millis(20))?;
    let _guard = locks.lock(HELD).await?;
    let mut waiters = JoinSet::new();
    for number in 0..WAITERS {
        let locks = locks.clone();
        waiters.spawn(async move { locks.lock(&number.to_string()).await });
    }
    wait_until(|| server.parked.load(SeqCst) == WAITERS).await;
    server.notify_at_renewal.store(true, SeqCst);
    wait_until(|| server.resumed.load(SeqCst) == WAITERS && server.resumed_before_renewal.get().is_some())
        .await;
    Ok((server, waiters))
}

#[tokio::test]
async fn a_renewal_overtakes_waiters_on_the_background_thread() -> Result<()> {
    let (server, _waiters) = wake_all_waiters().await?;
    let ahead = *server.resumed_before_renewal.wait();
    assert!(ahead < WAITERS / 4, "{ahead} of {WAITERS} waiters ran before the renewal");
    Ok(())
}

#[tokio::test]
async fn waiters_cannot_fill_the_connection_ahead_of_a_renewal() -> Result<()> {
    let (server, waiters) = wake_all_waiters().await?;
    let in_flight = server.stalled_acquires.load(SeqCst);
    assert!(in_flight < WAITERS / 4, "{in_flight} of {WAITERS} waiters have a request in flight");
    drop(waiters);
    wait_until(|| server.finished_undos.load(SeqCst) >= WAITERS).await;
    let in_flight = server.max_undos_in_flight.load(SeqCst);
    assert!(in_flight < WAITERS / 4, "{in_flight} of {WAITERS} cancelled waiters had an undo in flight");
    Ok(())
}

#[tokio::test]
async fn attempts_and_releases_cannot_fill_the_connection_ahead_of_a_renewal() -> Result<()> {
    let server = Arc::new(Server { resumed: 1.into(), ..Server::default() });
    let locks = locker(&server, HOUR / 3)?;
    let mut calls = Vec::new();
    for guard in try_join_all((0..WAITERS).map(|_| locks.try_lock(HELD))).await? {
        calls.extend([guard.release().map(drop).boxed(), locks.try_lock("other").map(drop).boxed()]);
    }
    assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
    let in_flight = [server.stalled_acquires.load(SeqCst), server.stalled_releases.load(SeqCst)];
    assert_eq!(in_flight, [<Arc<Server>>::MAX_IN_FLIGHT; 2]);
    Ok(())
}

#[tokio::test]
async fn scheduled_jobs_cannot_fill_the_connection_ahead_of_a_renewal() -> Result<()> {
    let server = Arc::new(Server::default());
    let (locks, key) = (locker(&server, HOUR / 3)?, Key::new("job")?);
    let mut reads: Vec<_> = (0..WAITERS).map(|_| locks.backend().read_record(&key).boxed()).collect();
    assert!(reads.iter_mut().all(|read| read.now_or_never().is_none()));
    assert_eq!(server.stalled_reads.load(SeqCst), <Arc<Server>>::MAX_IN_FLIGHT);
    Ok(())
}

/// Paused time models a suspend: the boot clock advances while tokio's clock does not.
#[tokio::test(start_paused = true)]
async fn a_renewal_that_became_due_during_a_suspend_is_sent_on_waking() -> Result<()> {
    let server = Arc::new(Server::default());
    let renew_every = Duration::from_secs(3);
    let locks = with_background(Handle::current(), async { locker(&server, renew_every) }).await?;
    let _guard = locks.lock(HELD).await?;
    time::sleep(Duration::from_millis(1)).await; // why: in paused time, this runs the engine until it is idle
    thread::sleep(renew_every); // why: this is the suspend
    time::sleep(renew_every / 2).await; // why: paused time, which ends before the original timer would fire
    assert_eq!(server.renewals.load(SeqCst), 1);
    Ok(())
}

#[tokio::test]
async fn a_maximum_hold_time_does_not_keep_released_locks_in_memory() -> Result<()> {
    let options = Options::default().with_ttl(HOUR).with_max_hold(Duration::MAX);
    let locks = Locker::new(Leased::new(Arc::<Server>::default(), &options)?);
    let guards = [locks.lock(HELD).await?, locks.lock(HELD).await?];
    let leases: Vec<_> = locks.backend().engine.state.lock().schedule.values().map(Arc::downgrade).collect();
    let [dropped, released] = guards;
    drop((dropped, released.release().now_or_never()));
    wait_until(|| leases.iter().map(Weak::strong_count).eq([0, 0])).await;
    Ok(())
}
