//! Acquires a lock by adding an entry to its queue.
//!
//! Callers are often cancelled shortly before the response arrives. A request that has been sent therefore continues in
//! the background, and the cleanup waits for its outcome: either there is nothing to clean up, or a plain deletion is
//! sufficient. The cleanup only changes the fence if no response arrives, because that costs each of the session's
//! other claims an extra request. A request that is still waiting for its batch is dropped, and needs no cleanup.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::SystemTime,
};

use lock_core::{
    Error, Result,
    backend::{BoxFuture, Claim, Effect, Entered, OwnerId, Position},
};
use tokio::runtime::Handle;

use crate::{
    client::{EtcdClient, batch::BatchItem},
    error::Failure,
    protocol::{
        names,
        slot::OpenSlot,
        txn::{self, EnterReply},
    },
    store::{
        EtcdStore, Fence, Session,
        entry::{Attempt, Entry, token},
        name_pool::NamePool,
    },
};

/// With at least this many entries ahead of a waiter, even a slow watch catches up before the waiter reaches the front.
const NEAR_FRONT: i64 = 20;

type Outcome = Result<Entered<Entry>>;

impl EtcdStore {
    /// Adds `claim` to the queue of its key.
    pub(super) async fn enter_queue(&self, session: &Session, claim: &Claim) -> Result<Entered<Entry>> {
        self.prefix.check(claim.key())?;
        let stem: String = self.prefix.stem(claim);
        let enter = |name, slot: Option<OpenSlot>| {
            // A sharded entry has no identity; see `session_name.rs`.
            let value = slot.as_ref().map_or_else(|| self.holder_info(), OpenSlot::value);
            let client = Arc::clone(&self.client);
            let fence = Arc::clone(&session.fence);
            let claim = claim.clone();
            let owner = claim.owner();
            let ticket: Option<String> = claim.ticket().map(|id| self.prefix.ticket(claim.key(), id));
            let start = |attempt| {
                Box::pin(create_entry(client, fence, (name, value), claim, slot, ticket, attempt))
                    as BoxFuture<_>
            };
            PendingAcquire::new(&session.names, owner, &self.runtime, start).outcome()
        };
        if let Some(slot) = claim.slot() {
            // A migrating lock is identified by its owner ID on every cluster.
            let slot = OpenSlot::new(&self.prefix, slot);
            return enter(names::entry(&stem, claim.owner()), Some(slot)).await;
        }
        let name = session.names.take(&stem, claim.owner());
        let entered = enter(name, None).await;
        let is_settled = match &entered {
            Ok(Entered::Queued { .. } | Entered::SessionOver | Entered::Busy(Effect::None)) => true,
            Err(error) => error.effect() == Effect::None,
            // The cleanup needs the name.
            _ => false,
        };
        if is_settled {
            // If the caller wasn't polled for a long time, a cleanup may already have taken the name.
            match (&entered, session.names.settle(claim.owner())) {
                (Ok(Entered::Busy(_)), Some(name)) => session.names.recycle(name),
                (Ok(Entered::Queued { entry, .. }), None) => {
                    entry.needs_condition.store(true, Ordering::Relaxed)
                }
                _ => {}
            }
        }
        entered
    }

    /// Returns the value of a new entry: the holder's identity with the current time, or an empty string if the locker
    /// has no name.
    pub(super) fn holder_info(&self) -> String {
        self.name.clone().map_or_else(String::new, |mut identity| {
            identity.since = SystemTime::now();
            identity.to_text()
        })
    }
}

/// An acquire in progress. If it is dropped after its request was sent, it continues on `runtime`.
struct PendingAcquire<'a> {
    names: &'a NamePool,
    owner: OwnerId,
    runtime: &'a Handle,
    attempt: Arc<Attempt>,
    request: Option<BoxFuture<'static, Outcome>>,
}

impl<'a> PendingAcquire<'a> {
    fn new(
        names: &'a NamePool,
        owner: OwnerId,
        runtime: &'a Handle,
        start: impl FnOnce(Arc<Attempt>) -> BoxFuture<'static, Outcome>,
    ) -> Self {
        let attempt = Arc::<Attempt>::default();
        let request = Some(start(Arc::clone(&attempt)));
        Self { names, owner, runtime, attempt, request }
    }

    async fn outcome(mut self) -> Outcome {
        let outcome =
            self.request.as_mut().expect("the request is only taken after completion or on drop").await;
        self.request = None;
        outcome
    }
}

impl Drop for PendingAcquire<'_> {
    fn drop(&mut self) {
        let Some(request) = self.request.take() else { return };
        let attempt = Arc::clone(&self.attempt);
        attempt.is_cancelled.store(true, Ordering::Release);
        if !attempt.is_sent.load(Ordering::Acquire) {
            drop(request);
            // The request may have been sent just before the drop. Only now is the flag final.
            if !attempt.is_sent.load(Ordering::Acquire) {
                let _ = attempt.outcome.set(Ok(Entered::Busy(Effect::None)));
                self.names.mark_cancelled(self.owner, attempt);
            }
            return;
        }
        self.names.mark_cancelled(self.owner, Arc::clone(&attempt));
        self.runtime.spawn(async move { attempt.outcome.set(request.await) });
        // The caller may block its thread from now on. The task that it woke last may be the one that drives the
        // connection, and other threads can't steal it from the LIFO slot. Spawning another task displaces it.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async {});
        }
    }
}

/// Puts the entry `name` with this `value` into its queue for `claim`. `ticket` is the start of the name of the claim's
/// ticket.
async fn create_entry(
    client: Arc<EtcdClient>,
    fence: Arc<Fence>,
    (name, value): (String, String),
    claim: Claim,
    slot: Option<OpenSlot>,
    ticket: Option<String>,
    attempt: Arc<Attempt>,
) -> Outcome {
    // Any earlier request for this claim expected the slot in an older epoch. Epochs never repeat, so such a request
    // fails if it is delayed.
    let mut delayed_requests = Effect::None;
    let (created, position, is_near) = loop {
        let revision = fence.revision.load(Ordering::Acquire);
        let build = {
            let fence = Arc::clone(&fence);
            let value = value.clone();
            let waits = claim.waits();
            let slot = slot.clone();
            let ticket: Option<String> = ticket.clone();
            Box::new(move |name: &str| {
                let slot = slot.as_ref();
                let ticket = ticket.as_deref();
                txn::enter((name, &value), (&fence.name, revision), fence.lease, waits, slot, ticket)
            })
        };
        let enter = BatchItem {
            entry: name.clone(),
            build,
            writes: true,
            is_sent: Some(Arc::clone(&attempt.is_sent)),
        };
        let reply = client.transact_batched(claim.key(), enter).await;
        if reply.result.as_ref().is_err_and(Failure::is_lease_not_found) {
            return Ok(Entered::SessionOver);
        }
        delayed_requests = delayed_requests.and(reply.effect);
        if reply.result.as_ref().is_err_and(Failure::is_out_of_space) {
            // etcd may detect that its database is full only after it has created the entry.
            let deleted = client.delete_unbatched(&name).await.into_result();
            deleted.map_err(|error| error.with_effect(Effect::Possible))?;
        }
        match txn::parse_enter(&reply.into_result()?, &name, revision, slot.as_ref()) {
            EnterReply::Fenced(current) => {
                fence.revision.store(current, Ordering::Release);
                // Delayed duplicates of this request have the old fence revision, so they fail too.
                delayed_requests = Effect::None;
                // This claim's own cleanup may have changed the fence, and nothing must be sent after that.
                if attempt.is_cancelled.load(Ordering::Acquire) {
                    return Ok(Entered::Busy(Effect::None));
                }
            }
            EnterReply::New { created, position, before } => break (created, position, before < NEAR_FRONT),
            // A claim that doesn't wait only gets an entry if that is first.
            EnterReply::Existing { created } if !claim.waits() => break (created, Position::First, true),
            EnterReply::Existing { created } => {
                let read = |serializable| txn::read_position(&name, created, slot.as_ref(), serializable);
                let found = client.read_since(created, read).await.map_err(unreadable_queue_error)?;
                break (created, txn::position(&found, created, slot.as_ref())?, true);
            }
            EnterReply::Busy => return Ok(Entered::Busy(delayed_requests)),
            EnterReply::NotOpen(found) => {
                return Ok(Entered::NotOpen { marker: found.marker()?, effect: delayed_requests });
            }
        }
    };
    let needs_condition = AtomicBool::new(slot.is_some());
    let entry = Entry { name, created, delayed_requests, is_near, needs_condition, slot };
    Ok(Entered::Queued { entry, token: token(created), position })
}

fn unreadable_queue_error(error: Error) -> Error {
    let message = "joined the lock's queue, but cannot read it";
    Error::new(error.kind(), message).with_source(error)
}
