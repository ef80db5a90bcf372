//! A lock by leases, as small as it can be, in which mistakes are planted on purpose. They prove the suite, on a server
//! in memory, and the lab of faults, on Redis.

mod servers;

use std::{
    future,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, UNIX_EPOCH},
};

use lock_core::{
    AnyLocker, Capabilities, Error, ErrorKind, FencingToken, Key, LockGuard, Locker, LossReason, Options,
    Result, Scope, TokenOrder, Waiting,
    backend::{Backend, Batches, BootInstant, BoxFuture, Hold, LeaseTiming, Release, WaitingBackend},
};
use serde::{Deserialize, Serialize};
use test_cluster::scaled;
use tokio::{runtime::Handle, task::AbortHandle, time};

pub use servers::{Request, Servers, Token, Try, Votes};

/// A mistake that lock libraries make, or could.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub enum Mistake {
    /// A release deletes whatever is there.
    ReleaseWithoutOwner,
    /// A release ends with the future that began it.
    ReleaseTiedToFuture,
    /// A renewal may follow the release, and takes the key for itself again.
    RenewalAfterRelease,
    /// Belief is counted from the reply.
    ValidityFromReply,
    /// Belief lasts as long as the lease, to the end.
    DriftIgnored,
    /// A lock is returned however little of its lease is left.
    MinValidityIgnored,
    /// The deadline moves with each renewal, answered or not.
    DeadlineWithoutAnswer,
    /// The deadline is kept by the wall clock.
    WallClock,
    /// A renewal that is answered after the deadline makes the lock held again.
    LossRevived,
    /// The loss is never told by `lost()`.
    LossNotTold,
    /// The loss is what a task has noticed, not what the clock says.
    LossByTask,
    /// The token is the largest of the servers' counters, which nobody has accepted.
    TokenNotAccepted,
    /// Tokens are counted in the client.
    TokenFromClient,
    /// A batch has several tries for one key, and the server checks all of them before it grants any.
    TwoClaimsInABatch,
    /// A renewal that is refused is taken for one that was granted, as where a session lives on without its lock.
    RefusalIgnored,
    /// Numbers in the queue are compared as texts.
    OrderAsText,
    /// A waiter before whom nobody is left does not look whether its own place is still there.
    OwnPlaceNotChecked,
    /// A waiter looks, and only then begins to listen.
    LookBeforeListen,
    /// A try for a held key waits.
    TryThatWaits,
    /// A waiter keeps its thread.
    WaitThatBlocksTheThread,
    /// Any options will do.
    OptionsUnchecked,
}

/// How long a waiter waits between two looks.
const PAUSE: Duration = Duration::from_millis(5);

/// Connects to a lock that has `mistake`, or none.
///
/// # Errors
///
/// The options are refused.
pub fn connect<S: Servers>(servers: S, options: &Options, mistake: Option<Mistake>) -> Result<AnyLocker> {
    let timing = match options.check() {
        Err(_) if mistake == Some(Mistake::OptionsUnchecked) => Options::default().check()?,
        checked => checked?,
    };
    let shared = Arc::new(Shared { servers, timing, mistake, counted: AtomicU64::new(0) });
    let asked = Arc::clone(&shared);
    let tries = (mistake == Some(Mistake::TwoClaimsInABatch)).then(|| {
        Batches::new(Handle::current(), 4, move |tries| {
            let asked = Arc::clone(&asked);
            Box::pin(async move { asked.servers.ask_for_all(tries).await })
        })
    });
    Ok(AnyLocker::new(Locker::new(Small { shared, tries })))
}

struct Shared<S> {
    servers: S,
    timing: LeaseTiming,
    mistake: Option<Mistake>,
    /// The largest token that was seen.
    counted: AtomicU64,
}

struct Small<S> {
    shared: Arc<Shared<S>>,
    tries: Option<Arc<Batches<Try, bool>>>,
}

fn micros() -> u64 {
    u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

fn lost() -> Error {
    Error::new(ErrorKind::Lost, "the lock was lost")
}

impl<S: Servers> Shared<S> {
    fn has(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    fn majority(&self) -> usize {
        self.servers.count() / 2 + 1
    }

    fn limit(&self) -> Option<Duration> {
        Some(self.timing.request_timeout())
    }

    fn deadline(&self, sent: BootInstant) -> BootInstant {
        if self.has(Mistake::DriftIgnored) {
            return sent.after(self.timing.ttl());
        }
        self.timing.deadline(sent, self.timing.ttl())
    }

    async fn release(&self, key: &Key, owner: &str) -> Votes {
        let request = Request::Release(self.has(Mistake::ReleaseWithoutOwner));
        self.servers.ask(key, owner, request, self.limit()).await
    }
}

impl<S: Servers> Small<S> {
    async fn ask(&self, pending: &Pending<S>, key: &Key) -> Result<Votes> {
        let (shared, ttl) = (&self.shared, self.shared.timing.ttl());
        let next = shared.counted.load(Ordering::Relaxed) + 1;
        if let Some(tries) = &self.tries {
            // The mistake: a batch has one try for each owner, and not for each key.
            let (owner, token) = (pending.owner.clone(), micros().max(next));
            let this = || (key.clone(), owner.clone(), ttl, token);
            let granted = match tries.submit(Some(&owner), this).await {
                Ok(granted) => granted,
                Err(_alone) => {
                    shared.servers.ask_for_all(vec![this()]).await.is_some_and(|granted| granted[0])
                }
            };
            return Ok(Votes { answers: 1, agreed: granted.into(), granted: token, ..Votes::default() });
        }
        let token = match shared.mistake {
            Some(Mistake::TokenFromClient) => Token::Any(shared.counted.fetch_add(1, Ordering::Relaxed) + 1),
            Some(Mistake::TokenNotAccepted) => Token::Counted,
            _ if shared.servers.has_queues() => Token::Any(pending.place),
            _ => Token::Newest(micros().max(next)),
        };
        let limit = shared.limit().filter(|_| !shared.has(Mistake::MinValidityIgnored));
        let votes = shared.servers.ask(key, &pending.owner, Request::Acquire(ttl, token), limit).await;
        if votes.answers < shared.majority() {
            return Err(votes.error.unwrap_or_else(|| Error::no_response(shared.timing.request_timeout())));
        }
        Ok(votes)
    }

    /// Tries once. Who waits in a queue goes on from its `place`.
    async fn attempt(&self, key: &Key, place: &mut Option<Pending<S>>) -> Result<Option<LockGuard>> {
        let shared = &self.shared;
        let new = || Pending {
            shared: Arc::clone(shared),
            key: Some(key.clone()),
            owner: format!("{:032x}", rand::random::<u128>()),
            place: 0,
        };
        let mut pending = place.take().unwrap_or_else(new);
        let mut sent = BootInstant::now();
        let asked = self.ask(&pending, key).await;
        if shared.servers.has_queues() && !asked.as_ref().is_ok_and(|votes| votes.agreed > 0) {
            pending.place = asked.as_ref().map_or(pending.place, |votes| votes.largest);
            *place = Some(pending);
            return asked.map(|_| None);
        }
        let votes = asked?;
        if shared.has(Mistake::ValidityFromReply) {
            sent = BootInstant::now();
        }
        if !shared.has(Mistake::TokenFromClient) {
            shared.counted.fetch_max(votes.largest, Ordering::Relaxed);
        }
        if votes.agreed < shared.majority() {
            return Ok(None);
        }
        let deadline = shared.deadline(sent);
        let is_short = deadline.since(BootInstant::now()) < shared.timing.min_validity();
        if is_short && !shared.has(Mistake::MinValidityIgnored) {
            return Err(Error::no_response(shared.timing.request_timeout()));
        }
        Ok(Some(pending.hold(votes.granted, deadline)))
    }
}

/// An attempt that may have taken something. Dropped, it gives that back.
struct Pending<S: Servers> {
    shared: Arc<Shared<S>>,
    key: Option<Key>,
    owner: String,
    /// Its number in a queue.
    place: u64,
}

impl<S: Servers> Pending<S> {
    fn hold(mut self, token: u64, deadline: BootInstant) -> LockGuard {
        let key = self.key.take().expect("it is settled once");
        let (shared, owner) = (Arc::clone(&self.shared), self.owner.clone());
        let (until, lost) = (AtomicU64::new(0), AtomicBool::new(false));
        let belief = Arc::new(Belief { shared, key, owner, token, deadline: until, lost });
        belief.extend(deadline);
        let renewal = tokio::spawn(Arc::clone(&belief).renew()).abort_handle();
        LockGuard::new(Arc::new(Held { belief, renewal, runtime: Handle::current() }))
    }
}

impl<S: Servers> Drop for Pending<S> {
    fn drop(&mut self) {
        let Some(key) = self.key.take() else { return };
        let (shared, owner) = (Arc::clone(&self.shared), self.owner.clone());
        tokio::spawn(async move { shared.release(&key, &owner).await });
    }
}

impl<S: Servers> Backend for Small<S> {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Servers, Waiting::Polling, TokenOrder::ServerData)
    }

    async fn try_lock(&self, key: Key) -> Result<Option<LockGuard>> {
        if self.shared.has(Mistake::TryThatWaits) {
            return self.lock(key).await.map(Some);
        }
        self.attempt(&key, &mut None).await
    }

    async fn close(&self) {}
}

impl<S: Servers> WaitingBackend for Small<S> {
    async fn lock(&self, key: Key) -> Result<LockGuard> {
        let mut place = None;
        loop {
            match self.attempt(&key, &mut place).await {
                Ok(Some(guard)) => return Ok(guard),
                // Who has a place keeps it.
                Err(error) if place.is_none() => return Err(error),
                _ => {}
            }
            if self.shared.has(Mistake::LookBeforeListen) {
                self.shared.servers.heard(&key).await;
                continue;
            }
            if self.shared.has(Mistake::WaitThatBlocksTheThread) {
                // why: this is the mistake
                thread::sleep(scaled(Duration::from_secs(6)));
            }
            // why: this lock polls
            time::sleep(PAUSE + Duration::from_millis(rand::random_range(0..10))).await;
        }
    }
}

/// What a holder knows of its hold.
struct Belief<S> {
    shared: Arc<Shared<S>>,
    key: Key,
    owner: String,
    token: u64,
    /// In nanoseconds of the boot clock, or of the wall clock if that is the mistake.
    deadline: AtomicU64,
    lost: AtomicBool,
}

impl<S: Servers> Belief<S> {
    fn now(&self) -> u64 {
        if self.shared.has(Mistake::WallClock) { micros() * 1_000 } else { BootInstant::now().as_nanos() }
    }

    fn extend(&self, deadline: BootInstant) {
        let left = deadline.since(BootInstant::now()).as_nanos() as u64;
        self.deadline.store(self.now() + left, Ordering::SeqCst);
    }

    fn remaining(&self) -> Duration {
        let left = Duration::from_nanos(self.deadline.load(Ordering::SeqCst).saturating_sub(self.now()));
        let is_lost = self.lost.load(Ordering::SeqCst);
        match self.shared.mistake {
            Some(Mistake::LossByTask) if !is_lost => return left.max(PAUSE),
            Some(Mistake::LossRevived | Mistake::DeadlineWithoutAnswer) => return left,
            _ => {}
        }
        // The first that sees the end writes it down.
        self.lost.fetch_or(left.is_zero(), Ordering::SeqCst);
        if is_lost { Duration::ZERO } else { left }
    }

    async fn renew(self: Arc<Self>) {
        let Shared { timing, mistake, .. } = &*self.shared;
        let is_revived = *mistake == Some(Mistake::LossRevived);
        let limit = self.shared.limit().filter(|_| !is_revived);
        let request = Request::Renew(timing.ttl(), *mistake == Some(Mistake::RenewalAfterRelease));
        loop {
            // why: it renews by the clock
            time::sleep(timing.renew_every()).await;
            let sent = BootInstant::now();
            if self.remaining().is_zero() && !is_revived {
                return;
            }
            let votes = self.shared.servers.ask(&self.key, &self.owner, request, limit).await;
            let is_refused =
                votes.agreed < self.shared.majority() && *mistake != Some(Mistake::RefusalIgnored);
            if votes.answers >= self.shared.majority() && !is_refused {
                if is_revived {
                    self.extend(self.shared.deadline(BootInstant::now()));
                } else if !self.remaining().is_zero() {
                    self.extend(self.shared.deadline(sent));
                }
            } else if votes.answers >= self.shared.majority() {
                self.lost.store(true, Ordering::SeqCst);
                self.deadline.store(0, Ordering::SeqCst);
            } else if *mistake == Some(Mistake::DeadlineWithoutAnswer) {
                self.extend(self.shared.deadline(sent));
            }
        }
    }
}

struct Held<S> {
    belief: Arc<Belief<S>>,
    renewal: AbortHandle,
    runtime: Handle,
}

impl<S: Servers> Held<S> {
    fn stop_renewal(&self) {
        if !self.belief.shared.has(Mistake::RenewalAfterRelease) {
            self.renewal.abort();
        }
    }
}

impl<S: Servers> Hold for Held<S> {
    fn key(&self) -> &Key {
        &self.belief.key
    }

    fn fencing_token(&self) -> FencingToken {
        FencingToken::new(self.belief.token)
    }

    fn remaining(&self) -> Duration {
        self.belief.remaining()
    }

    fn loss(&self) -> Option<LossReason> {
        self.belief.lost.load(Ordering::SeqCst).then_some(LossReason::Deadline)
    }

    fn lost(&self) -> BoxFuture<'_, ()> {
        if self.belief.shared.has(Mistake::LossNotTold) {
            return Box::pin(future::pending());
        }
        Box::pin(async {
            while !self.belief.remaining().is_zero() {
                // why: a bounded poll of a condition
                time::sleep(PAUSE).await;
            }
        })
    }

    fn verify(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            let Belief { shared, key, owner, .. } = &*self.belief;
            let votes = shared.servers.ask(key, owner, Request::Holds, shared.limit()).await;
            if votes.answers >= shared.majority() && votes.agreed < shared.majority() {
                return Err(lost());
            }
            votes.error.map_or(Ok(()), Err)
        })
    }

    fn release(self: Arc<Self>) -> Release {
        self.stop_renewal();
        let belief = Arc::clone(&self.belief);
        let release = async move {
            let is_certain = !belief.remaining().is_zero();
            let votes = belief.shared.release(&belief.key, &belief.owner).await;
            if votes.answers < belief.shared.majority() {
                return Err(votes.error.unwrap_or_else(lost));
            }
            if votes.agreed >= belief.shared.majority() && is_certain { Ok(()) } else { Err(lost()) }
        };
        if self.belief.shared.has(Mistake::ReleaseTiedToFuture) {
            return Release::Pending(Box::pin(async move {
                tokio::task::yield_now().await;
                release.await
            }));
        }
        let released = self.runtime.spawn(release);
        Release::Pending(Box::pin(async move { released.await.unwrap_or_else(|_| Err(lost())) }))
    }

    fn abandon(self: Arc<Self>) {
        self.stop_renewal();
        let belief = Arc::clone(&self.belief);
        self.runtime.spawn(async move { belief.shared.release(&belief.key, &belief.owner).await });
    }
}
