//! The traits through which a backend tells the callers of a semaphore which permit to try.

use crate::{
    claim::OwnerId,
    error::Result,
    key::{Key, PERMIT_MARK},
    util::future::BoxFuture,
};

/// One queue per semaphore, which tells each caller which permit to try.
///
/// The queue never grants anything. The caller acquires the permit's key with
/// [`try_lock`](crate::backend::Backend::try_lock), so a wrong or lost response only costs time. Clients that don't use
/// the queue may acquire and release the same keys.
///
/// If the server doesn't allow the queue to be used, the methods should fail with
/// [`Unsupported`](crate::ErrorKind::Unsupported). A semaphore with up to 64 permits then works without it.
pub trait PermitQueue: Send + Sync {
    /// Returns the index of a permit for a caller that doesn't wait, and leaves no ticket in the queue.
    ///
    /// Return `None` only if, at one moment during the call, every permit was held or offered to another caller. If the
    /// key turns out to be held, the method is called again with the same ID and [`TicketState::Refused`]. The future
    /// may be dropped at any `.await`.
    fn find<'a>(&'a self, semaphore: &'a Semaphore, ticket: Ticket) -> BoxFuture<'a, Result<Option<usize>>>;

    /// Returns the object through which the callers of one locker wait for `semaphore`. This must not send a request.
    fn waiter<'a>(&'a self, semaphore: &'a Semaphore) -> Box<dyn PermitWaiter + 'a>;
}

/// The tickets that one locker has in the queue of one semaphore.
///
/// It is used on the [background runtime](crate::backend::background_runtime). The two methods run concurrently with
/// each other, but neither is called again before it has returned.
pub trait PermitWaiter: Send + Sync {
    /// Brings the server's queue up to date with `tickets`, and returns any offers that this reveals.
    ///
    /// `tickets` lists all of this waiter's tickets, oldest first. At most 64 of them are [active](Ticket::is_active).
    /// The others are listed until one call has succeeded. After a transient error, the call is repeated with the same
    /// tickets.
    fn update<'a>(&'a self, tickets: &'a [Ticket]) -> BoxFuture<'a, Result<Vec<PermitOffer>>>;

    /// Waits for the next offers. Returning none requests a call of [`update`](Self::update), which is how a backend
    /// polls. Repeating an offer is harmless.
    fn offers(&self) -> BoxFuture<'_, Result<Vec<PermitOffer>>>;
}

/// The name and size of a semaphore.
#[derive(Clone, Debug)]
pub struct Semaphore {
    name: Key,
    count: usize,
}

impl Semaphore {
    /// Fails if the key of any permit would be too long.
    pub(crate) fn new(name: Key, count: usize) -> Result<Self> {
        Key::new(&format!("{name}{PERMIT_MARK}{}", count.saturating_sub(1), name = name.as_str()))?;
        Ok(Self { name, count })
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &Key {
        &self.name
    }

    /// Returns the number of permits, which is at least 1 in every call to a backend. Other clients may use the same
    /// name with a different count.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the text that the keys of all permits start with. It is followed by the index in decimal.
    #[must_use]
    pub fn key_prefix(&self) -> String {
        format!("{}{PERMIT_MARK}", self.name.as_str())
    }

    /// Returns the key under which the callers of one locker wait. Callers with another count wait for other permits.
    pub(crate) fn wait_key(&self) -> Key {
        Key::new(&format!("{}#{}", self.name.as_str(), self.count)).expect("the key of a permit is longer")
    }

    /// The inverse of [`wait_key`](Self::wait_key).
    pub(crate) fn of_wait_key(key: &Key) -> Self {
        let (name, count) = key.as_str().rsplit_once('#').expect("a wait key ends with its count");
        Self {
            name: Key::new(name).expect("the name was a key"),
            count: count.parse().expect("it was a number"),
        }
    }

    /// Returns the key of a permit.
    ///
    /// # Panics
    ///
    /// Panics if `index` is not below [`count`](Self::count).
    #[must_use]
    pub fn key(&self, index: usize) -> Key {
        assert!(index < self.count, "{:?} has no permit {index}", self.name);
        Key::new(&format!("{}{index}", self.key_prefix())).expect("`new` checked the longest key")
    }
}

/// One caller's request for a permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ticket {
    /// A random ID that no other ticket has.
    pub id: OwnerId,
    /// How far the request has progressed.
    pub state: TicketState,
}

impl Ticket {
    pub(crate) fn new() -> Self {
        Self { id: OwnerId::random(), state: TicketState::Waiting }
    }

    /// Returns whether the ticket still needs a permit.
    #[must_use]
    pub fn is_active(&self) -> bool {
        !matches!(self.state, TicketState::Served(_) | TicketState::Cancelled)
    }
}

/// The state of a [`Ticket`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TicketState {
    /// The ticket needs an offer. Add it to the back of the queue, unless it already has a position.
    Waiting,
    /// The permit with this index was offered, and the request to lock it is in flight.
    Trying(usize),
    /// The permit with this index was offered, but could not be locked. The ticket needs another offer, and keeps its
    /// position.
    Refused(usize),
    /// The permit with this index was acquired. Remove the ticket.
    Served(usize),
    /// The caller has given up. Remove the ticket, and pass on any permit that was offered to it.
    Cancelled,
}

/// A permit that a [`Ticket`] should try to lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PermitOffer {
    /// The ID of the ticket.
    pub ticket: OwnerId,
    /// The index of the permit.
    pub index: usize,
}
