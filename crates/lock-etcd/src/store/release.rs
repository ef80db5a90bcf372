//! Deletes entries, either to release a lock or to clean up after a failed or cancelled acquire.

use std::sync::atomic::Ordering;

use lock_core::{
    Error, ErrorKind, Key, Result,
    backend::{Claim, Effect, Entered, Released},
};
use tokio::time;

use crate::{
    error::Failure,
    protocol::{names, txn},
    store::{EtcdStore, Session, entry::Entry},
};

impl EtcdStore {
    pub(crate) async fn leave_queue(
        &self,
        session: &Session,
        claim: &Claim,
        entry: Option<&Entry>,
    ) -> Result<Released> {
        let owner = claim.owner();
        let attempt = entry.is_none().then(|| session.names.cancelled_attempt(owner)).flatten();
        let mut entry = entry;
        if let Some(attempt) = &attempt {
            // A server that answers does so soon. If it does not, the fence stops what may still come.
            let timeout = self.timing.request_timeout() / 4;
            match time::timeout(timeout, attempt.outcome.wait()).await {
                Ok(Ok(Entered::Queued { entry: made, .. })) => {
                    // An earlier undo, of a caller that was not polled for long, may have a late copy.
                    made.needs_condition
                        .fetch_or(session.names.pending_name(owner).is_none(), Ordering::Relaxed);
                    entry = Some(made);
                }
                Ok(outcome) if created_nothing(outcome) => {
                    // After a refusal that is no error, no deletion of the name is under way either.
                    if let (Some(name), Ok(Entered::Busy(_))) = (session.names.settle(owner), outcome) {
                        session.names.recycle(name);
                    }
                    return Ok(Released::NotOwner);
                }
                _ => {}
            }
        }
        if let Some(Entry { name, delayed_requests: Effect::None, needs_condition, .. }) = entry
            && !needs_condition.swap(true, Ordering::Relaxed)
        {
            let left = self.delete_unconditionally(claim.key(), name, session).await?;
            if attempt.is_some() {
                session.names.settle(owner);
            }
            return Ok(left);
        }
        let reply = match entry {
            Some(Entry { name, created, delayed_requests: Effect::None, .. }) => {
                self.transact(|| txn::delete_if_created_at(name, *created)).await
            }
            _ => {
                session.names.mark_fenced(owner);
                let name =
                    entry.map(|entry| entry.name.clone()).or_else(|| session.names.pending_name(owner));
                let name = name.unwrap_or_else(|| names::entry(&self.prefix.stem(claim), owner));
                let preserves_copies = claim.slot().is_some();
                let leave =
                    || txn::delete_and_fence(&name, &session.fence.name, session.lease, preserves_copies);
                let fenced = self.transact(leave).await;
                if !preserves_copies && fenced.result.as_ref().is_err_and(Failure::is_out_of_space) {
                    // A full database still deletes, so the entry goes at once. The fence is changed when there is
                    // space again.
                    if self.client.delete_unbatched(&name).await.into_result()? {
                        return Err(unfenced_release_error());
                    }
                }
                fenced
            }
        };
        if reply.result.as_ref().is_err_and(Failure::is_lease_not_found) {
            return Ok(Released::NotOwner);
        }
        let effect = reply.effect;
        let left = txn::was_deleted(&reply.into_result()?);
        session.names.settle(owner);
        match (left, effect) {
            (true, _) => Ok(Released::Freed),
            (false, Effect::None) => Ok(Released::NotOwner),
            (false, Effect::Possible) if entry.is_none() => Ok(Released::NotOwner),
            (false, Effect::Possible) => Err(unknown_release_error()),
        }
    }

    /// Deletes an entry for the first time, and recycles its name if no duplicate of the request can be in flight.
    async fn delete_unconditionally(&self, key: &Key, name: &str, session: &Session) -> Result<Released> {
        let reply = self.client.delete_batched(key, name).await;
        let (was_deleted, effect) = if reply.result.as_ref().is_err_and(Failure::is_out_of_space) {
            // etcd may detect that its database is full only after it has deleted the entry.
            (self.client.delete_unbatched(name).await.into_result()?, Effect::Possible)
        } else {
            let effect = reply.effect;
            (reply.into_result()?, effect)
        };
        match (was_deleted, effect) {
            (true, Effect::None) => {
                session.names.recycle(name.to_owned());
                Ok(Released::Freed)
            }
            (true, Effect::Possible) => Ok(Released::Freed),
            (false, Effect::None) => Ok(Released::NotOwner),
            (false, Effect::Possible) => Err(unknown_release_error()),
        }
    }
}

/// Returns whether an attempt with this outcome certainly has no entry, and never will.
fn created_nothing(outcome: &Result<Entered<Entry>>) -> bool {
    match outcome {
        Ok(Entered::Busy(effect) | Entered::NotOpen { effect, .. }) => *effect == Effect::None,
        Ok(Entered::SessionOver) => true,
        Err(error) => error.effect() == Effect::None,
        _ => false,
    }
}

fn unknown_release_error() -> Error {
    let message = "no response arrived during the release; the lock is released, but it may have been lost \
                   before that";
    Error::new(ErrorKind::Unavailable, message)
}

fn unfenced_release_error() -> Error {
    let message = "the lock is released, but etcd's database is full, so a delayed request could lock the \
                   key again until space is freed or the session expires";
    Error::new(ErrorKind::Unavailable, message)
}
