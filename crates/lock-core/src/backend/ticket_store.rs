//! The requests that a queue backend implements so that its semaphores scale.

use std::convert::Infallible;

use crate::{
    backend::{permit_mirror::PermitMirror, permit_queue::Semaphore, permit_record::PermitRecord},
    claim::OwnerId,
    error::{Effect, Result},
    util::future::BoxFuture,
};

/// The requests for the queue of a semaphore, on servers whose sessions have the type `S`. A store exposes them through
/// [`QueueStore::ticket_store`](crate::backend::QueueStore::ticket_store).
///
/// The servers store a [`PermitRecord`] for each waiting ticket and for each held permit. Every client reads these
/// records and applies the same rule: the first ticket tries the permit that has been free for the longest time, the
/// second ticket tries the next one, and so on. The records never grant anything, so a wrong record only costs time.
///
/// The caller applies the request timeout, except to [`watch`](Self::watch), and may drop a future at any `.await`. If
/// the servers don't allow a request, fail with [`Unsupported`](crate::ErrorKind::Unsupported).
pub trait TicketStore<S>: Send + Sync {
    /// Returns all records of `semaphore` as they were at one moment during the call, with the tickets oldest first.
    fn read<'a>(
        &'a self,
        session: &'a S,
        semaphore: &'a Semaphore,
    ) -> BoxFuture<'a, Result<Vec<PermitRecord>>>;

    /// Keeps `mirror` up to date until an error occurs. Start with [`PermitMirror::replace`], and then report each
    /// change in the servers' order or replace all records again.
    ///
    /// The caller calls this again after a transient error. It also restarts it once per TTL, in case the watch has
    /// stalled.
    fn watch<'a>(
        &'a self,
        session: &'a S,
        semaphore: &'a Semaphore,
        mirror: &'a PermitMirror,
    ) -> BoxFuture<'a, Result<Infallible>>;

    /// Appends up to 64 tickets to the queue. Each records its ID and [`Semaphore::count`], and expires with `session`.
    ///
    /// The call may be repeated with the same IDs. A ticket that already exists in `session` must keep its position.
    fn add<'a>(
        &'a self,
        session: &'a S,
        semaphore: &'a Semaphore,
        tickets: &'a [OwnerId],
    ) -> BoxFuture<'a, Result<TicketsAdded>>;

    /// Removes up to 64 tickets, some of which may not exist. The caller retries until this succeeds or the session
    /// expires.
    ///
    /// `delayed` is [`Effect::Possible`] if a request of [`add`](Self::add) may still reach the servers. After this
    /// call has succeeded, such a request must have no effect.
    fn remove<'a>(
        &'a self,
        session: &'a S,
        semaphore: &'a Semaphore,
        tickets: &'a [OwnerId],
        delayed: Effect,
    ) -> BoxFuture<'a, Result<()>>;
}

/// The servers' response to [`TicketStore::add`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TicketsAdded {
    /// The tickets are in the queue. The [`Effect`] is whether a duplicate of the request may still reach the servers.
    Queued(Effect),
    /// The session has expired.
    SessionOver,
}
