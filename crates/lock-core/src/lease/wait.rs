//! Waiting for a key on servers that notify their waiters.

use std::{
    fmt,
    future::{self, Future},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::Duration,
};

use rand::RngExt;
use tokio::time;

use crate::{
    backend::claim::{Mode, OwnerId},
    engine::{Engine, hold::PendingClaim},
    error::Result,
    guard::LockGuard,
    key::Key,
    lease::{
        acquire::{
            Attempted, LeaseHandoff, LeaseSuccessor, Outcome, Refusal, attempt_after, attempt_again,
            attempt_once, discard_grant,
        },
        grant,
        store::LeaseStore,
    },
    token::FencingToken,
    util::{admission::Admitted, clock::BootInstant, mutex::Mutex, wait_list::Contender},
};

/// A [`LeaseStore`] that supports waiting for a key.
pub trait WaitingStore: LeaseStore {
    /// Returns a listener that notifies a waiter when `key` may be available. The default listener never does, so the
    /// waiter checks again when the holder's lease expires.
    fn listener(&self, key: &Key) -> impl ReleaseListener {
        let _ = key;
        NoNotices
    }

    /// Like [`listener`](Self::listener), but for a reader that waits for a shared lock. A locker has at most one
    /// listener of each kind per key.
    fn shared_listener(&self, key: &Key) -> impl ReleaseListener {
        let _ = key;
        NoNotices
    }

    /// Acquires the key of `acquirer`, waiting while another claim holds it. Implement [`listener`](Self::listener)
    /// instead; only stores that predate it override this method.
    fn lock(&self, acquirer: &Acquirer<'_, Self>) -> impl Future<Output = Result<LockGuard>> + Send
    where
        Self: Sized,
    {
        async { acquirer.wait(&mut self.listener(acquirer.key())).await }
    }
}

struct NoNotices;

impl ReleaseListener for NoNotices {
    async fn listen(&mut self) -> Result<()> {
        Ok(())
    }

    async fn released(&mut self) {
        future::pending().await
    }
}

/// Notifies a waiter that its key may be free, or reserved for it.
pub trait ReleaseListener: Send {
    /// Starts listening, and returns once no later release can be missed. Does nothing if it is already listening.
    fn listen(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Returns whether the listener has been listening continuously since the last acquire request was sent. If so, a
    /// queued claim does not need to repeat the request, because it cannot have missed a notification.
    fn has_listened(&self) -> bool {
        false
    }

    /// Like [`has_listened`](Self::has_listened), which the default calls, but takes the time when the request was
    /// sent.
    fn has_listened_since(&self, sent: BootInstant) -> bool {
        let _ = sent;
        self.has_listened()
    }

    /// Waits until there has been a release notification since [`listen`](Self::listen) last returned, or until the
    /// listener can no longer receive notifications.
    fn released(&mut self) -> impl Future<Output = ()> + Send;

    /// Returns the fencing token if a notification has reported that the key was granted to the
    /// [queued](crate::backend::AcquireReply::Queued) claim `owner`. This is called after each wait for
    /// [`released`](Self::released). The default returns `None`, so the waiter sends its acquire again.
    ///
    /// Unless the claim's last response was [`AwaitingGrant`](crate::backend::AcquireReply::AwaitingGrant), the waiter
    /// ignores the token and calls [`LeaseStore::confirm_grant`]. A call for another owner must not consume the grant.
    ///
    /// The grant must have a lease of the claim's full TTL. It must also be safe to ignore: sending the acquire again
    /// has to return the same token and renew the lease, and a cleanup has to free the key.
    fn take_grant(&mut self, owner: OwnerId) -> Option<FencingToken> {
        let _ = owner;
        None
    }
}

/// Acquires a key on behalf of a [`WaitingStore`].
pub struct Acquirer<'a, S: LeaseStore> {
    engine: &'a Arc<Engine<S>>,
    contender: &'a Contender,
    mode: Mode,
    refused: Mutex<Option<Refusal<S>>>,
    /// Whether a request is in flight that also releases another caller's lock.
    is_handing_over: AtomicBool,
}

impl<'a, S: LeaseStore> Acquirer<'a, S> {
    /// Makes an acquirer, which goes on from `refused` if a try was refused before.
    pub(crate) fn new(
        engine: &'a Arc<Engine<S>>,
        contender: &'a Contender,
        mode: Mode,
        refused: Option<Refusal<S>>,
    ) -> Self {
        Self {
            engine,
            contender,
            mode,
            refused: Mutex::new(refused),
            is_handing_over: AtomicBool::new(false),
        }
    }

    /// Returns the key to acquire.
    #[must_use]
    pub fn key(&self) -> &Key {
        self.contender.key()
    }

    /// Makes one attempt to acquire the key, and asks the store to queue the claim if the key is held. This reuses the
    /// claim that is already queued, if there is one.
    ///
    /// # Errors
    ///
    /// Same as [`Locker::try_lock`](crate::Locker::try_lock).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. If the future is dropped, its claim is cleaned up in the background.
    pub async fn once(&self) -> Result<Outcome> {
        // Before the claim is taken, so that a waiter that is not admitted keeps its place in the queue.
        let admitted: Admitted = self.engine.admit(self.key()).await?;
        let attempted = match self.take_queued() {
            Some(queued) => attempt_again(self.engine, queued).await?,
            None => attempt_once(self.engine, self.key(), true, self.mode).await?,
        };
        admitted.note_response();
        Ok(self.outcome_of(attempted))
    }

    /// Like [`once`](Self::once), but sends the release in `handoff` in the same request.
    pub(crate) async fn once_after(&self, handoff: LeaseHandoff) -> Result<Outcome> {
        self.is_handing_over.store(true, Ordering::Relaxed);
        let attempted: Result<Attempted<S>> = attempt_after(self.engine, handoff, self.take_queued()).await;
        self.is_handing_over.store(false, Ordering::Relaxed);
        Ok(self.outcome_of(attempted?))
    }

    /// Completes once the acquirer can be cancelled without failing another caller's release. This registers no waker,
    /// so the same task must poll the acquirer first.
    pub(crate) async fn cancellable(&self) {
        let is_busy = || self.is_handing_over.load(Ordering::Relaxed);
        future::poll_fn(|_| if is_busy() { Poll::Pending } else { Poll::Ready(()) }).await;
    }

    /// Offers to send the release of this locker's holder of the key, if the store gains anything from that.
    pub(crate) fn successor(&self) -> Option<LeaseSuccessor<'_>> {
        let is_plain: bool = self.mode == Mode::Exclusive && self.engine.epochs.is_none();
        (is_plain && self.engine.store.can_hand_over(self.key()))
            .then(|| self.engine.successors.register(self.key()))
    }

    fn take_queued(&self) -> Option<PendingClaim<S>> {
        self.refused.lock().take().and_then(|refusal| refusal.queued)
    }

    fn outcome_of(&self, attempted: Attempted<S>) -> Outcome {
        match attempted {
            Ok(guard) => Outcome::Acquired(guard),
            Err(refusal) => {
                let free_in = refusal.free_in;
                *self.refused.lock() = Some(refusal);
                Outcome::Busy { free_in }
            }
        }
    }

    /// Returns the lock if a release has granted it to the queued claim, and it can be used without another acquire.
    async fn granted(&self, listener: &mut impl ReleaseListener) -> Option<LockGuard> {
        // The first caller discards its claim once it sees this contender, but it may never be polled again.
        if let Some(owner) = self.contender.revoke_first_if(|owner| listener.take_grant(owner).is_some()) {
            discard_grant(self.engine, self.key(), owner);
        }
        let owner = self.refused.lock().as_ref()?.queued.as_ref()?.held().subject().owner();
        let token = listener.take_grant(owner)?;
        let Refusal { free_in, queued, trust } = self.refused.lock().take()?;
        match grant::accept(self.engine, queued?, trust, token).await {
            Ok(guard) => Some(guard),
            Err(queued) => {
                *self.refused.lock() = Some(Refusal { free_in, queued: Some(queued), trust });
                None
            }
        }
    }

    /// Waits for a notification, for at most `limit`. Returns a release if this locker's holder passes one on first.
    async fn pause(&self, limit: Duration, listener: &mut impl ReleaseListener) -> Option<LeaseHandoff> {
        let mut successor: Option<LeaseSuccessor<'_>> = self.successor();
        tokio::select! {
            biased;
            Some(handoff) = async { Some(successor.as_mut()?.released().await) } => Some(handoff),
            _ = time::timeout(limit, listener.released()) => None,
        }
    }

    /// Acquires the key, waiting as long as necessary. Each round starts listening, makes an attempt, and then waits
    /// for a notification or for the holder's lease to expire.
    ///
    /// The attempt after [`ReleaseListener::listen`] catches a release that happened before the listener was ready. It
    /// is skipped if the waiter [has been listening](ReleaseListener::has_listened) since its last attempt. Because a
    /// listener can fail silently, the waiter also polls once per TTL, or ten times per TTL while it cannot listen.
    ///
    /// # Errors
    ///
    /// Same as [`once`](Self::once), except that transient errors are retried until attempts have failed for a whole
    /// TTL.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn wait(&self, listener: &mut impl ReleaseListener) -> Result<LockGuard> {
        let ttl = self.engine.timing.ttl();
        let sent = |refusal: &Refusal<S>| Some(refusal.queued.as_ref()?.held().subject().started());
        let told = self.refused.lock().as_ref().map(|refusal| (refusal.free_in, sent(refusal)));
        let (mut next_look, queued) = told.unwrap_or((ttl, None));
        let mut looks = !queued.is_some_and(|sent| listener.has_listened_since(sent));
        // When the present series of failed looks began. The last answer may be much older: a waiter looks once per
        // TTL.
        let mut failing = None;
        let (began, mut is_warned) = (BootInstant::now(), false);
        let (mut handoff, mut listens): (Option<LeaseHandoff>, bool) = (None, false);
        loop {
            // A holder's release must not wait for a subscription.
            if handoff.is_none() {
                let listened: Result<()> = self.engine.bounded(listener.listen()).await;
                if let Err(error) = &listened {
                    tracing::debug!(key = ?self.key(), %error, "cannot subscribe to release notifications; retrying");
                }
                listens = listened.is_ok();
            }
            if looks {
                let outcome: Result<Outcome> = match handoff.take() {
                    Some(handoff) => Box::pin(self.once_after(handoff)).await,
                    None => self.once().await,
                };
                match outcome {
                    Ok(Outcome::Acquired(guard)) => return Ok(guard),
                    Ok(Outcome::Busy { free_in }) => {
                        next_look = free_in;
                        failing = None;
                        let is_long = !is_warned && BootInstant::now().since(began) > 2 * ttl;
                        // The waiters for permits stand in the queues of all slots, their own process's too.
                        if is_long
                            && self.key().permit().is_none()
                            && self.engine.renews(|claim| claim.key() == self.key())
                        {
                            is_warned = true;
                            tracing::warn!(
                                key = ?self.key(),
                                "possible deadlock: this locker is waiting for a key that it already holds; \
                                 locks are not reentrant, so a task that locks the same key twice waits \
                                 forever"
                            );
                        }
                    }
                    Err(error) => {
                        let now = BootInstant::now();
                        if !error.is_transient() || now.since(*failing.get_or_insert(now)) > ttl {
                            return Err(error);
                        }
                        next_look = next_look.min(ttl / 10);
                    }
                }
            }
            looks = true;
            // Nobody can tell a waiter of its turn that does not listen.
            let longest = if listens { ttl } else { ttl / 10 };
            handoff = self.pause(just_after(next_look.min(longest)), listener).await;
            if handoff.is_none()
                && let Some(guard) = self.granted(listener).await
            {
                return Ok(guard);
            }
        }
    }
}

impl<S: LeaseStore> fmt::Debug for Acquirer<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acquirer").field("key", self.key()).finish_non_exhaustive()
    }
}

/// Adds a random moment to `time`: the lease has then ended at the server too, and waiters do not all look at once.
fn just_after(time: Duration) -> Duration {
    let moment = Duration::from_millis(2) + time.mul_f64(0.05).min(Duration::from_millis(100));
    time.saturating_add(moment.mul_f64(rand::rng().random_range(0.5..=1.0)))
}
