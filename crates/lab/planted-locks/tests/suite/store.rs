//! A client of the in-memory server with an injected bug.

use std::{
    collections::{HashMap, HashSet},
    future, mem,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use lock_conformance::{MemoryStore, Table};
use lock_core::{
    Error, ErrorKind, FencingToken, Key, LockGuard, Result,
    backend::{
        AcquireReply, Acquirer, BootInstant, Claim, LeaseStore, OwnerId, Released, Renewal, WaitingStore,
    },
    inspect::{Capabilities, Waiting},
};
use parking_lot::Mutex;
use rand::RngExt;
use tokio::time;

use crate::{bug::Bug, fixture::SharedState};

/// An attempt that is abandoned after this long has timed out. If it is abandoned earlier, it was cancelled.
const TIMEOUT_THRESHOLD: Duration = Duration::from_millis(600);

pub(crate) struct BuggyStore {
    store: MemoryStore,
    shared: Arc<SharedState>,
    bug: Option<Bug>,
    /// The duration of each attempt that was abandoned without a response.
    abandoned: Mutex<HashMap<OwnerId, Duration>>,
    /// The keys whose cleanup is in flight, for a bug that only shows if the cleanup is delayed.
    delayed_undos: Mutex<Vec<Key>>,
    /// The owners whose leases are renewed, for a bug that only renews some leases.
    renewed: Mutex<HashSet<OwnerId>>,
    name: String,
}

impl BuggyStore {
    pub(crate) fn new(store: MemoryStore, shared: Arc<SharedState>, bug: Option<Bug>) -> Self {
        let name = format!("{:x}", rand::rng().random::<u64>());
        match bug {
            Some(Bug::TaskLeftRunning) => drop(tokio::spawn(future::pending::<()>())),
            Some(Bug::ConnectionLeftOpen) => mem::forget(MemoryStore::new(store.server())),
            _ => {}
        }
        Self {
            store,
            shared,
            bug,
            abandoned: Mutex::default(),
            delayed_undos: Mutex::default(),
            renewed: Mutex::default(),
            name,
        }
    }

    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    async fn is_held(&self, key: &Key) -> Result<bool> {
        let key = key.clone();
        self.store.server().call(move |table| table.is_held(&key)).await
    }

    fn key(&self, claim: &Claim) -> Key {
        let name = claim.key().as_str();
        let name = match self.bug {
            Some(Bug::CaseFolded) => name.to_lowercase(),
            Some(Bug::PathFolded) => name.split('/').next().unwrap_or_default().to_owned(),
            Some(Bug::LineEndTrimmed) => name.trim_end_matches(['\r', '\n']).to_owned(),
            Some(Bug::NumberTrimmed) => name.trim_end_matches(char::is_numeric).to_owned(),
            _ => name.to_owned(),
        };
        Key::new(&name).unwrap_or_else(|_| claim.key().clone())
    }

    fn owner(&self, claim: &Claim) -> String {
        match self.bug {
            Some(Bug::OneOwnerForAllAttempts | Bug::Reentrant) => self.name.clone(),
            _ => claim.owner().to_string(),
        }
    }

    fn token(&self, claim: &Claim, correct: FencingToken) -> FencingToken {
        let now = BootInstant::now();
        let mut counters = self.shared.counters.lock();
        let counter = counters.entry(claim.key().clone()).or_insert((0, BootInstant::NEVER));
        match self.bug {
            Some(Bug::RandomToken) => return FencingToken::new(rand::rng().random_range(1..1 << 40)),
            Some(Bug::TokenResetOnExpiry) => {
                let last = if counter.1 > now { counter.0 } else { 0 };
                *counter = (last + 1, claim.started().after(claim.ttl()));
            }
            Some(Bug::TokenWithoutClock) => counter.0 += 1,
            _ => return correct,
        }
        FencingToken::new(counter.0)
    }
}

impl LeaseStore for BuggyStore {
    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.store.capabilities();
        if self.shared.queue.is_some() {
            capabilities.waiting = Waiting::Fifo;
        }
        if self.has(Bug::WaitingNotDeclared) {
            capabilities.waiting = Waiting::Never;
        }
        capabilities
    }

    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        if self.has(Bug::OthersWaitForUndos) && !self.abandoned.lock().is_empty() {
            // why: this is the bug: every caller waits until the cancelled attempts are cleaned up
            time::sleep(Duration::from_secs(1)).await;
            // Only after the wait, so that a caller who is cancelled during it doesn't spare the others.
            self.abandoned.lock().clear();
        }
        let in_flight = InFlight { store: self, claim: Some(claim), sent: BootInstant::now() };
        let (key, owner, mut ttl) = (self.key(claim), self.owner(claim), claim.ttl());
        if self.has(Bug::LeaseLongerThanRequested) {
            ttl *= 10;
        }
        let overwrites: bool = self.has(Bug::CheckThenAct) && !self.is_held(&key).await?;
        if overwrites {
            // why: this is the bug: other callers find the key free between the check and the write
            time::sleep(Duration::from_millis(1)).await;
        }
        let write = move |table: &mut Table| {
            if overwrites {
                table.forget(&key);
            }
            table.acquire(&key, &owner, ttl)
        };
        let reply: AcquireReply = self.store.server().call(write).await?;
        in_flight.complete();
        let delayed_undos = mem::take(&mut *self.delayed_undos.lock());
        for key in delayed_undos {
            let owner = self.name.clone();
            self.store.server().call(move |table| table.release(&key, &owner)).await?;
        }
        match reply {
            AcquireReply::Granted { token, ttl } => {
                Ok(AcquireReply::Granted { token: self.token(claim, token), ttl })
            }
            AcquireReply::Busy { .. } if self.has(Bug::BusyIsAnError) => {
                Err(Error::new(ErrorKind::Unavailable, "the key is held by another client"))
            }
            busy => Ok(busy),
        }
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal> {
        let (key, owner, ttl) = (self.key(claim), self.owner(claim), claim.ttl());
        let is_over_limit = self.has(Bug::OnlyFirstHundredRenewed) && {
            let mut renewed = self.renewed.lock();
            !renewed.contains(&claim.owner()) && (renewed.len() == 100 || !renewed.insert(claim.owner()))
        };
        let is_rejected = self.has(Bug::NoReauthentication) && self.shared.maintained.load(Ordering::SeqCst);
        if self.has(Bug::NoRenewal) || is_over_limit || is_rejected {
            return future::pending().await;
        }
        let creates = self.has(Bug::RenewalRecreatesLock);
        let renewed = self.store.server().call(move |table| {
            if creates {
                table.acquire(&key, &owner, ttl);
            }
            table.renew(&key, &owner, ttl)
        });
        renewed.await
    }

    async fn release(&self, claim: &Claim) -> Result<Released> {
        let (key, owner) = (self.key(claim), self.owner(claim));
        let released = self.store.server().call(move |table| table.release(&key, &owner)).await?;
        Ok(if self.has(Bug::ReleaseAlwaysSucceeds) { Released::Freed } else { released })
    }

    async fn undo(&self, claim: &Claim, _: impl FnMut() + Send) -> Result<()> {
        let abandoned = self.abandoned.lock().get(&claim.owner()).copied();
        let is_skipped = match (self.bug, abandoned) {
            (Some(Bug::NoUndoOnCancel), Some(after)) => after < TIMEOUT_THRESHOLD,
            (Some(Bug::NoUndoAfterTimeout), Some(after)) => after >= TIMEOUT_THRESHOLD,
            (Some(Bug::OnlyFirstHundredUndone), Some(_)) => self.abandoned.lock().len() > 100,
            (Some(Bug::NoReleaseOnDrop), None) => true,
            _ => false,
        };
        if is_skipped {
            return Ok(());
        }
        if self.has(Bug::OneOwnerForAllAttempts) {
            // `InFlight` has already queued the cleanup, so that the bug doesn't depend on when this task runs.
            return Ok(());
        }
        if self.has(Bug::UndoNotAwaited) {
            let server = self.store.server().clone();
            let key = self.key(claim);
            let owner = self.owner(claim);
            tokio::spawn(async move {
                // why: this is the bug: the release is never awaited
                time::sleep(Duration::from_secs(60)).await;
                server.call(move |table| table.release(&key, &owner)).await
            });
            return Ok(());
        }
        self.release(claim).await.map(drop)
    }

    async fn verify(&self, claim: &Claim) -> Result<bool> {
        if self.has(Bug::VerifyWithoutRequest) {
            return Ok(true);
        }
        let (key, owner) = (self.key(claim), self.owner(claim));
        self.store.server().call(move |table| table.holds(&key, &owner)).await
    }
}

impl WaitingStore for BuggyStore {
    async fn lock(&self, acquirer: &Acquirer<'_, Self>) -> Result<LockGuard> {
        let mut subscription = self.store.server().subscribe(acquirer.key());
        match self.bug {
            Some(Bug::WaiterLeftOnTheServer) => mem::forget(self.store.server().subscribe(acquirer.key())),
            Some(Bug::WaiterNotWoken) => {
                return acquirer.wait(&mut self.listener(acquirer.key(), acquirer.mode())).await;
            }
            _ => {}
        }
        if let Some(queue) = &self.shared.queue {
            let ticket = Ticket::enqueue(queue, acquirer.key());
            let is_reversed = self.has(Bug::LastComeFirstServed);
            // Every waiter is the last when it arrives, so the reversed order is only decided once the key is free.
            while (is_reversed && self.is_held(acquirer.key()).await?) || !ticket.is_next(is_reversed) {
                // why: a bounded poll of a condition
                time::sleep(Duration::from_millis(1)).await;
            }
            return acquirer.wait(&mut subscription).await;
        }
        acquirer.wait(&mut subscription).await
    }
}

/// The waiters' tickets, each with the key that it waits for.
pub(crate) type Queue = Arc<Mutex<Vec<(Key, u64)>>>;

/// A position in the queue. Dropping the ticket leaves the queue.
struct Ticket(Queue, (Key, u64));

impl Ticket {
    fn enqueue(queue: &Queue, key: &Key) -> Self {
        let ticket = (key.clone(), rand::rng().random());
        queue.lock().push(ticket.clone());
        Self(Arc::clone(queue), ticket)
    }

    fn is_next(&self, last_comes_first: bool) -> bool {
        let queue = self.0.lock();
        let mut others = queue.iter().filter(|(key, _)| *key == self.1.0);
        let next = if last_comes_first { others.next_back() } else { others.next() };
        next == Some(&self.1)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.0.lock().retain(|ticket| *ticket != self.1);
    }
}

/// Records an attempt as abandoned if it is dropped before its response arrives.
struct InFlight<'a> {
    store: &'a BuggyStore,
    claim: Option<&'a Claim>,
    sent: BootInstant,
}

impl InFlight<'_> {
    fn complete(mut self) {
        self.claim = None;
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if let Some(claim) = self.claim {
            let took = BootInstant::now().since(self.sent);
            self.store.abandoned.lock().insert(claim.owner(), took);
            if self.store.has(Bug::OneOwnerForAllAttempts) {
                self.store.delayed_undos.lock().push(self.store.key(claim));
            }
        }
    }
}
