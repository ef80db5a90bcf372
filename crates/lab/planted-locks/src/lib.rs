//! A minimal lease-based lock into which bugs can be injected. The bugs check that the conformance suite (on an
//! in-memory server) and the fault lab (on Redis) detect what they should.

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
    AnyLocker, Error, ErrorKind, FencingToken, Key, LockGuard, Locker, LossReason, Options, Result,
    backend::{
        Backend, Batches, BootInstant, BoxFuture, Hold, LeaseTiming, Release, RetryPolicy, WaitingBackend,
    },
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
};
use serde::{Deserialize, Serialize};
use test_cluster::scaled;
use tokio::{runtime::Handle, task::AbortHandle, time};

pub use servers::{Attempt, Request, Servers, Token, Votes};

/// A bug that lock libraries have, or could have.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub enum LockBug {
    /// A release deletes the lock without checking its owner.
    ReleaseWithoutOwner,
    /// A release is cancelled when its future is dropped.
    ReleaseTiedToFuture,
    /// A renewal can follow the release, and then acquires the key again.
    RenewalAfterRelease,
    /// The validity is measured from the response instead of from the request.
    ValidityFromReply,
    /// The lock is considered held for the whole TTL, with no allowance for clock drift.
    DriftIgnored,
    /// A lock is returned however little of its lease is left.
    MinValidityIgnored,
    /// Every renewal extends the deadline, even if it gets no response.
    DeadlineWithoutResponse,
    /// The deadline is measured with the wall clock.
    WallClock,
    /// A renewal whose response arrives after the deadline makes a lost lock held again.
    LossRevived,
    /// `lost()` never resolves.
    LossNotSignaled,
    /// A lock only counts as lost once the renewal task has detected the loss, even if its deadline has passed.
    LossByTask,
    /// The token is the maximum of the servers' counters, and the servers never get to accept it.
    TokenNotAccepted,
    /// Tokens come from a counter in the client.
    TokenFromClient,
    /// A batch contains several attempts for one key, and the server checks all of them before it grants any.
    TwoClaimsInABatch,
    /// A rejected renewal is treated as successful, as can happen when a session outlives its lock.
    RejectionIgnored,
    /// Sequence numbers in the queue are compared as strings.
    OrderAsText,
    /// A waiter that has no predecessor left doesn't check that its own queue entry still exists.
    OwnEntryNotChecked,
    /// A waiter checks the key first, and only then subscribes to notifications.
    CheckBeforeSubscribe,
    /// `try_lock` waits if the key is held.
    TryThatWaits,
    /// A waiter blocks its thread.
    WaitThatBlocksTheThread,
    /// Invalid options are accepted.
    OptionsUnchecked,
}

/// The interval at which a waiter polls.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Creates a locker, and injects `bug` if there is one.
///
/// # Errors
///
/// Returns an error if the options are invalid.
pub fn connect<S: Servers>(servers: S, options: &Options, bug: Option<LockBug>) -> Result<AnyLocker> {
    let timing = match options.check() {
        Err(_) if bug == Some(LockBug::OptionsUnchecked) => Options::default().check()?,
        checked => checked?,
    };
    let shared = Arc::new(Shared { servers, timing, bug, max_token: AtomicU64::new(0) });
    let batch_shared = Arc::clone(&shared);
    let batches = (bug == Some(LockBug::TwoClaimsInABatch)).then(|| {
        Batches::new(Handle::current(), 4, move |attempts| {
            let batch_shared = Arc::clone(&batch_shared);
            Box::pin(async move { batch_shared.servers.acquire_batch(attempts).await })
        })
    });
    Ok(AnyLocker::new(Locker::new(MinimalBackend { shared, batches, retry_policy: RetryPolicy::default() })))
}

struct Shared<S> {
    servers: S,
    timing: LeaseTiming,
    bug: Option<LockBug>,
    /// The largest token that was seen.
    max_token: AtomicU64,
}

struct MinimalBackend<S> {
    shared: Arc<Shared<S>>,
    batches: Option<Arc<Batches<Attempt, bool>>>,
    retry_policy: RetryPolicy,
}

fn unix_micros() -> u64 {
    u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

fn lost() -> Error {
    Error::new(ErrorKind::Lost, "the lock was lost")
}

impl<S: Servers> Shared<S> {
    fn has(&self, bug: LockBug) -> bool {
        self.bug == Some(bug)
    }

    fn majority(&self) -> usize {
        self.servers.count() / 2 + 1
    }

    fn timeout(&self) -> Option<Duration> {
        Some(self.timing.request_timeout())
    }

    fn deadline(&self, sent: BootInstant) -> BootInstant {
        if self.has(LockBug::DriftIgnored) {
            return sent.after(self.timing.ttl());
        }
        self.timing.deadline(sent, self.timing.ttl())
    }

    async fn release(&self, key: &Key, owner: &str) -> Votes {
        let request = Request::Release(self.has(LockBug::ReleaseWithoutOwner));
        self.servers.send(key, owner, request, self.timeout()).await
    }
}

impl<S: Servers> MinimalBackend<S> {
    async fn send_acquire(&self, pending: &Pending<S>, key: &Key) -> Result<Votes> {
        let shared = &self.shared;
        let ttl = self.shared.timing.ttl();
        let next = shared.max_token.load(Ordering::Relaxed) + 1;
        if let Some(batches) = &self.batches {
            // The injected bug: a batch allows one attempt per owner instead of one per key.
            let owner = pending.owner.clone();
            let token = unix_micros().max(next);
            let attempt = || (key.clone(), owner.clone(), ttl, token);
            let granted = match batches.submit(Some(&owner), attempt).await {
                Ok(granted) => granted,
                Err(_unbatched) => {
                    shared.servers.acquire_batch(vec![attempt()]).await.is_some_and(|granted| granted[0])
                }
            };
            return Ok(Votes { responses: 1, agreed: granted.into(), granted: token, ..Votes::default() });
        }
        let token = match shared.bug {
            Some(LockBug::TokenFromClient) => {
                Token::Any(shared.max_token.fetch_add(1, Ordering::Relaxed) + 1)
            }
            Some(LockBug::TokenNotAccepted) => Token::Counted,
            _ if shared.servers.has_queues() => Token::Any(pending.position),
            _ => Token::Newest(unix_micros().max(next)),
        };
        let timeout = shared.timeout().filter(|_| !shared.has(LockBug::MinValidityIgnored));
        let votes = shared.servers.send(key, &pending.owner, Request::Acquire(ttl, token), timeout).await;
        if votes.responses < shared.majority() {
            return Err(votes.error.unwrap_or_else(|| Error::no_response(shared.timing.request_timeout())));
        }
        Ok(votes)
    }

    /// Makes one attempt. A waiter that is already in a queue continues from `queue_entry`.
    async fn attempt(&self, key: &Key, queue_entry: &mut Option<Pending<S>>) -> Result<Option<LockGuard>> {
        let shared = &self.shared;
        let new = || Pending {
            shared: Arc::clone(shared),
            key: Some(key.clone()),
            owner: format!("{:032x}", rand::random::<u128>()),
            position: 0,
        };
        let mut pending = queue_entry.take().unwrap_or_else(new);
        let mut sent = BootInstant::now();
        let response = self.send_acquire(&pending, key).await;
        if shared.servers.has_queues() && !response.as_ref().is_ok_and(|votes| votes.agreed > 0) {
            pending.position = response.as_ref().map_or(pending.position, |votes| votes.largest);
            *queue_entry = Some(pending);
            return response.map(|_| None);
        }
        let votes = response?;
        if shared.has(LockBug::ValidityFromReply) {
            sent = BootInstant::now();
        }
        if !shared.has(LockBug::TokenFromClient) {
            shared.max_token.fetch_max(votes.largest, Ordering::Relaxed);
        }
        if votes.agreed < shared.majority() {
            return Ok(None);
        }
        let deadline = shared.deadline(sent);
        let is_short = deadline.since(BootInstant::now()) < shared.timing.min_validity();
        if is_short && !shared.has(LockBug::MinValidityIgnored) {
            return Err(Error::no_response(shared.timing.request_timeout()));
        }
        Ok(Some(pending.hold(votes.granted, deadline)))
    }
}

/// An attempt that may have acquired something on the servers. Dropping it releases that.
struct Pending<S: Servers> {
    shared: Arc<Shared<S>>,
    key: Option<Key>,
    owner: String,
    /// The sequence number of its queue entry.
    position: u64,
}

impl<S: Servers> Pending<S> {
    fn hold(mut self, token: u64, deadline: BootInstant) -> LockGuard {
        let key = self.key.take().expect("an attempt succeeds at most once");
        let (shared, owner) = (Arc::clone(&self.shared), self.owner.clone());
        let until = AtomicU64::new(0);
        let lost = AtomicBool::new(false);
        let lease = Arc::new(LeaseState { shared, key, owner, token, deadline: until, lost });
        lease.extend(deadline);
        let renewal = tokio::spawn(Arc::clone(&lease).renew()).abort_handle();
        LockGuard::new(Arc::new(Held { lease, renewal, runtime: Handle::current() }))
    }
}

impl<S: Servers> Drop for Pending<S> {
    fn drop(&mut self) {
        let Some(key) = self.key.take() else { return };
        let (shared, owner) = (Arc::clone(&self.shared), self.owner.clone());
        tokio::spawn(async move { shared.release(&key, &owner).await });
    }
}

impl<S: Servers> Backend for MinimalBackend<S> {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Servers, Waiting::Polling, TokenOrder::ServerData)
    }

    fn retry_policy(&self) -> &RetryPolicy {
        &self.retry_policy
    }

    async fn try_lock(&self, key: Key) -> Result<Option<LockGuard>> {
        if self.shared.has(LockBug::TryThatWaits) {
            return self.lock(key).await.map(Some);
        }
        self.attempt(&key, &mut None).await
    }

    async fn close(&self) {}
}

impl<S: Servers> WaitingBackend for MinimalBackend<S> {
    async fn lock(&self, key: Key) -> Result<LockGuard> {
        let mut queue_entry = None;
        loop {
            match self.attempt(&key, &mut queue_entry).await {
                Ok(Some(guard)) => return Ok(guard),
                // A waiter that is already queued keeps its position.
                Err(error) if queue_entry.is_none() => return Err(error),
                _ => {}
            }
            if self.shared.has(LockBug::CheckBeforeSubscribe) {
                self.shared.servers.wait_for_release(&key).await;
                continue;
            }
            if self.shared.has(LockBug::WaitThatBlocksTheThread) {
                // why: this is the injected bug
                thread::sleep(scaled(Duration::from_secs(6)));
            }
            // why: this lock polls
            time::sleep(POLL_INTERVAL + Duration::from_millis(rand::random_range(0..10))).await;
        }
    }
}

/// The holder's view of its lease.
struct LeaseState<S> {
    shared: Arc<Shared<S>>,
    key: Key,
    owner: String,
    token: u64,
    /// In nanoseconds of the boot clock, or of the wall clock with [`LockBug::WallClock`].
    deadline: AtomicU64,
    lost: AtomicBool,
}

impl<S: Servers> LeaseState<S> {
    fn now(&self) -> u64 {
        if self.shared.has(LockBug::WallClock) {
            unix_micros() * 1_000
        } else {
            BootInstant::now().as_nanos()
        }
    }

    fn extend(&self, deadline: BootInstant) {
        let remaining = deadline.since(BootInstant::now()).as_nanos() as u64;
        self.deadline.store(self.now() + remaining, Ordering::SeqCst);
    }

    fn remaining(&self) -> Duration {
        let remaining = Duration::from_nanos(self.deadline.load(Ordering::SeqCst).saturating_sub(self.now()));
        let is_lost = self.lost.load(Ordering::SeqCst);
        match self.shared.bug {
            Some(LockBug::LossByTask) if !is_lost => return remaining.max(POLL_INTERVAL),
            Some(LockBug::LossRevived | LockBug::DeadlineWithoutResponse) => return remaining,
            _ => {}
        }
        // The first caller that sees the expiry records it, so that the loss is final.
        self.lost.fetch_or(remaining.is_zero(), Ordering::SeqCst);
        if is_lost { Duration::ZERO } else { remaining }
    }

    async fn renew(self: Arc<Self>) {
        let Shared { timing, bug, .. } = &*self.shared;
        let is_revived = *bug == Some(LockBug::LossRevived);
        let timeout = self.shared.timeout().filter(|_| !is_revived);
        let request = Request::Renew(timing.ttl(), *bug == Some(LockBug::RenewalAfterRelease));
        loop {
            // why: this is the renewal interval
            time::sleep(timing.renew_every()).await;
            let sent = BootInstant::now();
            if self.remaining().is_zero() && !is_revived {
                return;
            }
            let votes = self.shared.servers.send(&self.key, &self.owner, request, timeout).await;
            let is_rejected =
                votes.agreed < self.shared.majority() && *bug != Some(LockBug::RejectionIgnored);
            if votes.responses >= self.shared.majority() && !is_rejected {
                if is_revived {
                    self.extend(self.shared.deadline(BootInstant::now()));
                } else if !self.remaining().is_zero() {
                    self.extend(self.shared.deadline(sent));
                }
            } else if votes.responses >= self.shared.majority() {
                self.lost.store(true, Ordering::SeqCst);
                self.deadline.store(0, Ordering::SeqCst);
            } else if *bug == Some(LockBug::DeadlineWithoutResponse) {
                self.extend(self.shared.deadline(sent));
            }
        }
    }
}

struct Held<S> {
    lease: Arc<LeaseState<S>>,
    renewal: AbortHandle,
    runtime: Handle,
}

impl<S: Servers> Held<S> {
    fn stop_renewal(&self) {
        if !self.lease.shared.has(LockBug::RenewalAfterRelease) {
            self.renewal.abort();
        }
    }
}

impl<S: Servers> Hold for Held<S> {
    fn key(&self) -> &Key {
        &self.lease.key
    }

    fn fencing_token(&self) -> FencingToken {
        FencingToken::new(self.lease.token)
    }

    fn remaining(&self) -> Duration {
        self.lease.remaining()
    }

    fn loss(&self) -> Option<LossReason> {
        self.lease.lost.load(Ordering::SeqCst).then_some(LossReason::Deadline)
    }

    fn lost(&self) -> BoxFuture<'_, ()> {
        if self.lease.shared.has(LockBug::LossNotSignaled) {
            return Box::pin(future::pending());
        }
        Box::pin(async {
            while !self.lease.remaining().is_zero() {
                // why: a bounded poll of a condition
                time::sleep(POLL_INTERVAL).await;
            }
        })
    }

    fn verify(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            let LeaseState { shared, key, owner, .. } = &*self.lease;
            let votes = shared.servers.send(key, owner, Request::Holds, shared.timeout()).await;
            if votes.responses >= shared.majority() && votes.agreed < shared.majority() {
                return Err(lost());
            }
            votes.error.map_or(Ok(()), Err)
        })
    }

    fn release(self: Arc<Self>) -> Release {
        self.stop_renewal();
        let lease = Arc::clone(&self.lease);
        let release = async move {
            let is_valid = !lease.remaining().is_zero();
            let votes = lease.shared.release(&lease.key, &lease.owner).await;
            if votes.responses < lease.shared.majority() {
                return Err(votes.error.unwrap_or_else(lost));
            }
            if votes.agreed >= lease.shared.majority() && is_valid { Ok(()) } else { Err(lost()) }
        };
        if self.lease.shared.has(LockBug::ReleaseTiedToFuture) {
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
        let lease = Arc::clone(&self.lease);
        self.runtime.spawn(async move { lease.shared.release(&lease.key, &lease.owner).await });
    }
}
