//! Deletions of entries: releases, and undos of claims that were given up.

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
        let attempt = entry.is_none().then(|| session.names.attempt(owner)).flatten();
        let mut entry = entry;
        if let Some(attempt) = &attempt {
            // A server that answers does so soon. If it does not, the fence stops what may still come.
            let limit = self.timing.request_timeout() / 4;
            match time::timeout(limit, attempt.outcome.wait()).await {
                Ok(Ok(Entered::Queued { entry: made, .. })) => {
                    // An earlier undo, of a caller that was not polled for long, may have a late copy.
                    made.is_left.fetch_or(session.names.entering(owner).is_none(), Ordering::Relaxed);
                    entry = Some(made);
                }
                Ok(outcome) if left_nothing(outcome) => {
                    // After a refusal that is no error, no deletion of the name is under way either.
                    if let (Some(name), Ok(Entered::Busy(_))) = (session.names.settled(owner), outcome) {
                        session.names.give_back(name);
                    }
                    return Ok(Released::NotOwner);
                }
                _ => {}
            }
        }
        if let Some(Entry { name, copies: Effect::None, is_left, .. }) = entry
            && !is_left.swap(true, Ordering::Relaxed)
        {
            let left = self.leave_first(claim.key(), name, session).await?;
            if attempt.is_some() {
                session.names.settled(owner);
            }
            return Ok(left);
        }
        let reply = match entry {
            Some(Entry { name, created, copies: Effect::None, .. }) => {
                self.ask(|| txn::leave(name, *created)).await
            }
            _ => {
                session.names.fenced(owner);
                let name = entry.map(|entry| entry.name.clone()).or_else(|| session.names.entering(owner));
                let name = name.unwrap_or_else(|| names::entry(&self.prefix.stem(claim), owner));
                let spares_copies = claim.slot().is_some();
                let leave = || txn::leave_and_fence(&name, &session.fence.name, session.lease, spares_copies);
                let fenced = self.ask(leave).await;
                if !spares_copies && fenced.result.as_ref().is_err_and(Failure::is_out_of_space) {
                    // A full database still deletes, so the entry goes at once. The fence is changed when there is
                    // space again.
                    if self.servers.delete_alone(&name).await.into_result()? {
                        return Err(unfenced_release());
                    }
                }
                fenced
            }
        };
        if reply.result.as_ref().is_err_and(Failure::is_end_of_lease) {
            return Ok(Released::NotOwner);
        }
        let effect = reply.effect;
        let left = txn::left(&reply.into_result()?);
        session.names.settled(owner);
        match (left, effect) {
            (true, _) => Ok(Released::Freed),
            (false, Effect::None) => Ok(Released::NotOwner),
            (false, Effect::Possible) if entry.is_none() => Ok(Released::NotOwner),
            (false, Effect::Possible) => Err(unknown_release()),
        }
    }

    /// Deletes an entry for the first time. This needs no condition: no other claim gets the name before it is known
    /// that no copy of this request is under way.
    async fn leave_first(&self, key: &Key, name: &str, session: &Session) -> Result<Released> {
        let reply = self.servers.delete_with_others(key, name).await;
        let (left, effect) = if reply.result.as_ref().is_err_and(Failure::is_out_of_space) {
            // etcd may notice that its database is full only after it has deleted the entry.
            (self.servers.delete_alone(name).await.into_result()?, Effect::Possible)
        } else {
            let effect = reply.effect;
            (reply.into_result()?, effect)
        };
        match (left, effect) {
            (true, Effect::None) => {
                session.names.give_back(name.to_owned());
                Ok(Released::Freed)
            }
            (true, Effect::Possible) => Ok(Released::Freed),
            (false, Effect::None) => Ok(Released::NotOwner),
            (false, Effect::Possible) => Err(unknown_release()),
        }
    }
}

/// Returns whether an attempt with this outcome certainly has no entry, and never will.
fn left_nothing(outcome: &Result<Entered<Entry>>) -> bool {
    match outcome {
        Ok(Entered::Busy(effect) | Entered::NotOpen { effect, .. }) => *effect == Effect::None,
        Ok(Entered::SessionOver) => true,
        Err(error) => error.effect() == Effect::None,
        _ => false,
    }
}

fn unknown_release() -> Error {
    let message = "no response arrived during the release; the lock is released, but it may have been lost \
                   before that";
    Error::new(ErrorKind::Unavailable, message)
}

fn unfenced_release() -> Error {
    let message = "the lock is released, but etcd's database is full, so a delayed request could lock the \
                   key again until space is freed or the session expires";
    Error::new(ErrorKind::Unavailable, message)
}
