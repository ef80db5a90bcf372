//! Lets the holder of a key pass its release to the task that waits for the same key in the same locker. That task then
//! sends the release together with its own acquire, so the handoff takes one round trip.
//!
//! # How it works
//!
//! The waiting task has a [`Successor`] for as long as it has no request in flight, and only then. A holder that finds
//! none sends its release itself, so a release never waits for another request. It does wait for the background
//! thread. A successor that is dropped before it has taken the release returns it to the holder.
//!
//! The holder's claim travels with its [`Cleanup`], so it is cleaned up no matter which side is cancelled.
//!
//! In a relay (`lease/relay.rs`), holders send the combined request themselves, without the background thread.

use std::{
    collections::HashMap,
    future,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use tokio::sync::oneshot;

use crate::{
    backend::lease_store::Released,
    error::{Effect, Result},
    key::Key,
    runtime::background::runtime_ended,
    util::{future::BoxFuture, mutex::Mutex},
};

/// Cleans up a claim in the background when it is dropped.
pub(crate) trait Cleanup: Send {
    /// Drops this without cleaning up.
    fn cancel(self: Box<Self>);
}

/// Sends a release together with the acquire for the next waiter, on the holder's own task.
pub(crate) trait SendHandoff<H>: Send + Sync {
    /// Returns the result of the release, or `None` if the release still has to be sent.
    fn send<'a>(&'a self, holder: &'a H) -> BoxFuture<'a, Option<Result<Released>>>;
}

/// The tasks of a locker that are ready to send a holder's release, by key.
pub(crate) struct Successors<H> {
    ready: Mutex<HashMap<Key, ReadySuccessor<H>>>,
    /// The length of `ready`, so that a locker without waiters doesn't lock the mutex.
    count: AtomicUsize,
}

/// A release that its holder has passed to a successor.
pub(crate) struct Handoff<H> {
    holder: H,
    cleanup: Box<dyn Cleanup>,
    /// `None` if the guard was dropped, so that no caller waits for the result.
    reply: Option<oneshot::Sender<HandoffOutcome>>,
}

/// The outcome of passing a release to a successor.
pub(crate) enum HandoffOutcome {
    /// The successor has sent it.
    Sent(Result<Released>),
    /// The holder has to send it.
    Returned(Box<dyn Cleanup>),
}

/// The registration of a waiting task that is ready to send the release of its key.
pub(crate) struct Successor<'a, H> {
    successors: &'a Successors<H>,
    key: &'a Key,
    inbox: Option<oneshot::Receiver<Handoff<H>>>,
}

impl<H> Successors<H> {
    pub(crate) fn new() -> Self {
        Self { ready: Mutex::default(), count: AtomicUsize::new(0) }
    }

    pub(crate) fn register<'a>(
        &'a self,
        key: &'a Key,
        relay: Option<Arc<dyn SendHandoff<H>>>,
    ) -> Successor<'a, H> {
        let (sender, inbox) = oneshot::channel();
        let mut ready = self.ready.lock();
        ready.insert(key.clone(), ReadySuccessor { sender, relay });
        self.count.store(ready.len(), Ordering::Relaxed);
        Successor { successors: self, key, inbox: Some(inbox) }
    }

    /// Returns the relay of the successor for `key`, if it has one.
    pub(crate) fn relay(&self, key: &Key) -> Option<Arc<dyn SendHandoff<H>>> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        self.ready.lock().get(key)?.relay.clone()
    }

    /// Removes the successor for `key`, so that only one holder can use it.
    pub(crate) fn take(&self, key: &Key) -> Option<ReadySuccessor<H>> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let mut ready = self.ready.lock();
        let successor = ready.remove(key);
        self.count.store(ready.len(), Ordering::Relaxed);
        successor
    }
}

/// The holder's end of a [`Successor`].
pub(crate) struct ReadySuccessor<H> {
    sender: oneshot::Sender<Handoff<H>>,
    relay: Option<Arc<dyn SendHandoff<H>>>,
}

impl<H> ReadySuccessor<H> {
    /// Passes the release of `holder` on, and waits for the result. The release goes ahead if this is cancelled.
    pub(crate) async fn pass(self, holder: H, cleanup: Box<dyn Cleanup>) -> HandoffOutcome {
        let (reply, outcome) = oneshot::channel();
        if let Err(handoff) = self.sender.send(Handoff { holder, cleanup, reply: Some(reply) }) {
            return HandoffOutcome::Returned(handoff.cleanup);
        }
        outcome
            .await
            .unwrap_or_else(|_| HandoffOutcome::Sent(Err(runtime_ended().with_effect(Effect::Possible))))
    }

    /// Passes the release of a dropped guard on. If the successor doesn't send it, the claim is cleaned up as usual.
    pub(crate) fn pass_and_forget(self, holder: H, cleanup: Box<dyn Cleanup>) {
        let _ = self.sender.send(Handoff { holder, cleanup, reply: None });
    }
}

impl<H> Successor<'_, H> {
    /// Waits until a holder passes its release on. This is cancel safe.
    pub(crate) async fn released(&mut self) -> Handoff<H> {
        if let Some(inbox) = &mut self.inbox {
            let handoff: Option<Handoff<H>> = inbox.await.ok();
            self.inbox = None;
            if let Some(handoff) = handoff {
                return handoff;
            }
        }
        future::pending().await
    }
}

impl<H> Drop for Successor<'_, H> {
    fn drop(&mut self) {
        let Some(mut inbox) = self.inbox.take() else { return };
        drop(self.successors.take(self.key));
        inbox.close();
        if let Ok(handoff) = inbox.try_recv() {
            handoff.decline();
        }
    }
}

impl<H> Handoff<H> {
    pub(crate) fn holder(&self) -> &H {
        &self.holder
    }

    /// Returns the release to the holder without having sent it.
    pub(crate) fn decline(self) {
        if let Some(reply) = self.reply {
            let _ = reply.send(HandoffOutcome::Returned(self.cleanup));
        }
    }

    /// Reports the result to the holder. The claim is cleaned up in the background if the release has failed.
    pub(crate) fn finish(self, released: Result<Released>) {
        match released {
            Ok(_) => self.cleanup.cancel(),
            Err(_) => drop(self.cleanup),
        }
        if let Some(reply) = self.reply {
            let _ = reply.send(HandoffOutcome::Sent(released));
        }
    }
}
