//! Attempts to enter a queue, which outlast callers that give up.
//!
//! Callers that give up early are the normal case, and the request is mostly answered soon after. So a request that was
//! sent goes on in the background, and the undo waits for the outcome: there may be nothing to undo, and otherwise a
//! plain deletion will do. Only if no answer comes does the undo change the fence, which costs the other claims of the
//! session a further request each. A request that still waits for others to go with is dropped, and leaves nothing to
//! undo.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicI64, Ordering},
};

use lock_core::{
    Error, Result,
    backend::{BoxFuture, Claim, Effect, Entered, OwnerId, Position},
};
use tokio::runtime::Handle;

use crate::{
    client::{Lanes, batch::Part},
    error::Failure,
    protocol::{
        slot::OpenSlot,
        txn::{self, EnterReply},
    },
    store::{
        entry::{Attempt, Entry, token},
        name_pool::EntryNames,
    },
};

/// With at least so many entries before a waiter, even a slow watch catches up before the waiter's turn comes.
const FAR: i64 = 20;

type Outcome = Result<Entered<Entry>>;

/// The key that fences off late copies of a session's requests.
pub(crate) struct Fence {
    pub(crate) name: String,
    pub(crate) lease: i64,
    /// The revision of the key's last known change.
    pub(crate) revision: AtomicI64,
}

/// An attempt that goes on in `runtime` when this value is dropped before the end.
pub(crate) struct Entering<'a> {
    names: &'a EntryNames,
    owner: OwnerId,
    runtime: &'a Handle,
    attempt: Arc<Attempt>,
    sending: Option<BoxFuture<'static, Outcome>>,
}

impl<'a> Entering<'a> {
    pub(crate) fn new(
        names: &'a EntryNames,
        owner: OwnerId,
        runtime: &'a Handle,
        begin: impl FnOnce(Arc<Attempt>) -> BoxFuture<'static, Outcome>,
    ) -> Self {
        let attempt = Arc::<Attempt>::default();
        let sending = Some(begin(Arc::clone(&attempt)));
        Self { names, owner, runtime, attempt, sending }
    }

    pub(crate) async fn outcome(mut self) -> Outcome {
        let outcome = self.sending.as_mut().expect("it is taken at the end only").await;
        self.sending = None;
        outcome
    }
}

impl Drop for Entering<'_> {
    fn drop(&mut self) {
        let Some(sending) = self.sending.take() else { return };
        let attempt = Arc::clone(&self.attempt);
        attempt.is_given_up.store(true, Ordering::Release);
        if !attempt.is_sent.load(Ordering::Acquire) {
            drop(sending);
            // It may have been sent until then, and only now is it certain that it will not be.
            if !attempt.is_sent.load(Ordering::Acquire) {
                let _ = attempt.outcome.set(Ok(Entered::Busy(Effect::None)));
                self.names.given_up(self.owner, attempt);
            }
            return;
        }
        self.names.given_up(self.owner, Arc::clone(&attempt));
        self.runtime.spawn(async move { attempt.outcome.set(sending.await) });
        // The caller's thread may compute from now on. The task that it woke last waits where no other thread takes it,
        // and may be the one that drives the connection, until another task comes.
        if let Ok(here) = Handle::try_current() {
            here.spawn(async {});
        }
    }
}

/// Puts the entry `name` with this `value` into its queue for `claim`. `ticket` is the start of the name of the claim's
/// ticket.
pub(crate) async fn enter(
    servers: Arc<Lanes>,
    fence: Arc<Fence>,
    (name, value): (String, String),
    claim: Claim,
    slot: Option<OpenSlot>,
    ticket: Option<String>,
    attempt: Arc<Attempt>,
) -> Outcome {
    // An earlier request of this claim expected the slot in an older epoch. That epoch never comes back, so a late
    // copy of that request fails.
    let mut copies = Effect::None;
    let (created, position, is_near) = loop {
        let revision = fence.revision.load(Ordering::Acquire);
        let make = {
            let (fence, value, waits, slot) =
                (Arc::clone(&fence), value.clone(), claim.waits(), slot.clone());
            let ticket: Option<String> = ticket.clone();
            Box::new(move |name: &str| {
                let (slot, ticket) = (slot.as_ref(), ticket.as_deref());
                txn::enter((name, &value), (&fence.name, revision), fence.lease, waits, slot, ticket)
            })
        };
        let enter =
            Part { entry: name.clone(), make, writes: true, is_sent: Some(Arc::clone(&attempt.is_sent)) };
        let reply = servers.ask_with_others(claim.key(), enter).await;
        if reply.result.as_ref().is_err_and(Failure::is_end_of_lease) {
            return Ok(Entered::SessionOver);
        }
        copies = copies.and(reply.effect);
        if reply.result.as_ref().is_err_and(Failure::is_out_of_space) {
            // etcd may notice that its database is full only after it has made the entry.
            let deleted = servers.delete_alone(&name).await.into_result();
            deleted.map_err(|error| error.with_effect(Effect::Possible))?;
        }
        match txn::entered(&reply.into_result()?, &name, revision, slot.as_ref()) {
            EnterReply::Fenced(present) => {
                fence.revision.store(present, Ordering::Release);
                // Late copies of this request have the old fence, so they fail too.
                copies = Effect::None;
                // The fence may be that of this claim's undo, after which nothing must be sent.
                if attempt.is_given_up.load(Ordering::Acquire) {
                    return Ok(Entered::Busy(Effect::None));
                }
            }
            EnterReply::New { created, position, before } => break (created, position, before < FAR),
            // A claim that does not wait got the first entry, or none.
            EnterReply::Before { created } if !claim.waits() => break (created, Position::First, true),
            EnterReply::Before { created } => {
                let look = |local| txn::look_ahead(&name, created, slot.as_ref(), local);
                let found = servers.look(created, look).await.map_err(entered)?;
                break (created, txn::position(&found, created, slot.as_ref())?, true);
            }
            EnterReply::Busy => return Ok(Entered::Busy(copies)),
            EnterReply::NotOpen(found) => {
                return Ok(Entered::NotOpen { marker: found.marker()?, effect: copies });
            }
        }
    };
    let is_left = AtomicBool::new(slot.is_some());
    let entry = Entry { name, created, copies, is_near, is_left, slot };
    Ok(Entered::Queued { entry, token: token(created), position })
}

fn entered(error: Error) -> Error {
    let message = "joined the lock's queue, but cannot read it";
    Error::new(error.kind(), message).with_source(error)
}
