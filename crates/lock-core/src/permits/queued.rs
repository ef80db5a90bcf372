//! Acquiring permits through the backend's [`PermitQueue`].
//!
//! With a secondary lock, the queue is that of the primary backend, so it also offers permits whose secondary lock is
//! held. A waiter therefore waits for the key that it is offered. It holds the primary lock meanwhile, so if it asks
//! for another offer, it gets a different permit. Its ticket is served by whichever key is granted first.

use std::{collections::HashSet, time::Duration};

use futures_util::{FutureExt, StreamExt, TryFutureExt, future::OptionFuture, stream::FuturesUnordered};
use tokio::time::{self, Instant};

use crate::{
    backend::{
        permit_queue::{PermitOffer, PermitQueue, PermitWaiter, Semaphore, Ticket, TicketState},
        traits::{Backend, WaitingBackend},
    },
    claim::OwnerId,
    error::Result,
    guard::LockGuard,
    key::Key,
    permits::per_key,
    util::future::BoxFuture,
    wait::{list::Contender, permit_search::Found},
};

/// The maximum number of tickets that one locker has in a queue. This limits the size of its requests.
pub(super) const MAX_TICKETS: usize = 64;

/// The delay before a ticket tries a permit again that it has failed to lock twice in a row. After a single failure,
/// the caller that overtook it has usually released the permit.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// With a secondary lock, how long a ticket waits for its first offer before it also asks for others.
const FIRST_OFFER_TIMEOUT: Duration = Duration::from_millis(250);

/// The maximum number of keys that a caller tries without waiting. A key can appear free and still be busy, for example
/// while it is reserved. Callers that merely race for the same keys need far fewer attempts.
const MAX_ATTEMPTS: usize = 128;

/// An update in flight. It returns the offers, and the tickets that were sent.
type Update<'a> = BoxFuture<'a, (Result<Vec<PermitOffer>>, Vec<Ticket>)>;

/// Acquires a permit if one is free. Starts no further attempt after `deadline`.
pub(super) async fn find(
    backend: &impl Backend,
    queue: &dyn PermitQueue,
    semaphore: &Semaphore,
    deadline: Option<Instant>,
) -> Found {
    let mut ticket = Ticket::new();
    for _ in 0..MAX_ATTEMPTS {
        let found = queue.find(semaphore, ticket).await;
        let Some(index) = found.map_err(|error| error.with_key(semaphore.name()))? else { break };
        if let Some(guard) = backend.try_lock(semaphore.key(index)).await? {
            return Ok(Some(guard));
        }
        if backend.capabilities().secondary {
            return Box::pin(per_key::find(backend, semaphore)).await;
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            break;
        }
        ticket.state = TicketState::Refused(index);
    }
    Ok(None)
}

/// Acquires permits for the callers of `contender` until none is left.
pub(super) async fn serve(
    backend: &impl WaitingBackend,
    waiter: &dyn PermitWaiter,
    semaphore: &Semaphore,
    contender: &Contender,
    tickets: &mut Tickets,
) -> Result<()> {
    let has_secondary = backend.capabilities().secondary;
    // Without a secondary lock, each offer that is accepted becomes one of `attempts`. With one, it becomes one of
    // `refusals`, and usually one of `key_waits` too.
    let mut attempts = FuturesUnordered::new();
    let mut refusals = FuturesUnordered::new();
    let mut key_waits = FuturesUnordered::new();
    let mut awaited_indexes: HashSet<usize> = HashSet::new();
    let refuse = |offer: PermitOffer, delay: Duration| sleep_unless_zero(delay).map(move |()| offer);
    let mut next_offers: BoxFuture<'_, Result<Vec<PermitOffer>>> = waiter.offers();
    let mut update: Option<Update<'_>> = None;
    contender.report_arrivals();
    loop {
        tickets.resize(contender.waiting().min(semaphore.count()).min(MAX_TICKETS));
        // Only one update is in flight, so that the server sees the states of a ticket in order.
        if update.is_none() {
            if let Some(sent) = tickets.start_update() {
                update = Some(Box::pin(async move { (waiter.update(&sent).await, sent) }));
            } else if tickets.entries.is_empty() && contender.finish() {
                return Ok(());
            }
        }
        let event = tokio::select! {
            // Results come first, because a permit that was acquired must not wait behind new offers.
            biased;
            Some(event) = key_waits.next() => event?,
            Some(event) = attempts.next() => event?,
            Some(offer) = refusals.next() => Event::Refused(offer),
            Some((offers, sent)) = OptionFuture::from(update.as_mut()) => Event::Updated { sent, offers: offers? },
            offers = &mut next_offers => Event::Notified(offers?),
            () = contender.changed() => Event::CallersChanged,
        };
        let offers: Vec<PermitOffer> = match event {
            Event::Acquired(offer, guard) => {
                tickets.finish_attempt(offer, true);
                awaited_indexes.remove(&offer.index);
                contender.offer(guard).await;
                continue;
            }
            Event::Refused(offer) => {
                tickets.finish_attempt(offer, false);
                continue;
            }
            Event::Updated { sent, offers } => {
                update = None;
                tickets.finish_update(&sent);
                offers
            }
            Event::Notified(offers) => {
                next_offers = waiter.offers();
                // A notification without offers asks the waiter to check the queue itself.
                tickets.needs_update |= offers.is_empty();
                offers
            }
            Event::CallersChanged => continue,
        };
        // A client that passes a larger count can cause an offer of a permit that this one must not use.
        for offer in offers.into_iter().filter(|offer| offer.index < semaphore.count()) {
            let key = || semaphore.key(offer.index);
            match tickets.plan(offer, has_secondary, awaited_indexes.contains(&offer.index)) {
                Plan::Ignore => {}
                Plan::Try { after } => attempts.push(try_offered(backend, key(), offer, after, contender)),
                Plan::WaitForKey { refuse_after } => {
                    awaited_indexes.insert(offer.index);
                    key_waits.push(backend.lock(key()).map_ok(move |guard| Event::Acquired(offer, guard)));
                    refusals.push(refuse(offer, refuse_after));
                }
                Plan::Refuse { after } => refusals.push(refuse(offer, after)),
            }
        }
    }
}

/// What wakes [`serve`].
enum Event {
    /// The permit that was offered has been locked.
    Acquired(PermitOffer, LockGuard),
    /// The offer hasn't led to a permit, so its ticket needs another one if it is still active.
    Refused(PermitOffer),
    /// The server has responded to the tickets that were `sent`.
    Updated { sent: Vec<Ticket>, offers: Vec<PermitOffer> },
    /// The backend has sent offers by itself, or wants an update.
    Notified(Vec<PermitOffer>),
    /// A caller has arrived or left.
    CallersChanged,
}

/// What to do with an offer.
enum Plan {
    /// Do nothing, because the ticket has no use for this offer.
    Ignore,
    /// Try to lock the permit without waiting for it.
    Try { after: Duration },
    /// Wait for the permit, whose secondary lock may be held. If that takes long, also ask for another one.
    WaitForKey { refuse_after: Duration },
    /// Ask for another permit, because this locker is already waiting for this one.
    Refuse { after: Duration },
}

/// A timer of zero would still wait for the next tick.
async fn sleep_unless_zero(delay: Duration) {
    if !delay.is_zero() {
        time::sleep(delay).await;
    }
}

/// Tries to lock the `key` of `offer`, after `delay`. Retries failed requests while any caller is waiting.
async fn try_offered(
    backend: &impl Backend,
    key: Key,
    offer: PermitOffer,
    delay: Duration,
    contender: &Contender,
) -> Result<Event> {
    sleep_unless_zero(delay).await;
    let mut retries = backend.retry_policy().retries();
    loop {
        match backend.try_lock(key.clone()).await {
            Ok(Some(guard)) => return Ok(Event::Acquired(offer, guard)),
            Ok(None) => return Ok(Event::Refused(offer)),
            Err(error) => retries.pause(error).await?,
        }
        if contender.waiting() == 0 {
            return Ok(Event::Refused(offer));
        }
    }
}

/// The tickets of one locker for one semaphore, oldest first.
///
/// A ticket doesn't belong to a particular caller. Each permit goes to the caller that has waited longest.
#[derive(Default)]
pub(super) struct Tickets {
    entries: Vec<Entry>,
    needs_update: bool,
}

#[derive(Clone, Copy)]
struct Entry {
    ticket: Ticket,
    /// The last two permits that the ticket has failed to lock, newest first.
    failed_indexes: [Option<usize>; 2],
}

impl Tickets {
    /// Removes all tickets from the server's queue. If that fails, they expire.
    pub(super) async fn leave(mut self, waiter: &dyn PermitWaiter) {
        for entry in self.entries.iter_mut().filter(|entry| entry.ticket.is_active()) {
            entry.ticket.state = TicketState::Cancelled;
        }
        self.needs_update = true;
        if let Some(sent) = self.start_update()
            && let Err(error) = waiter.update(&sent).await
        {
            tracing::debug!(%error, "cannot leave the queue of a semaphore");
        }
    }

    fn push(&mut self, ticket: Ticket) {
        self.entries.push(Entry { ticket, failed_indexes: [None; 2] });
        self.needs_update = true;
    }

    fn get(&mut self, id: OwnerId) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.ticket.id == id)
    }

    /// Adds tickets, or cancels the newest, so that `wanted` are active. An attempt in flight is left to finish.
    fn resize(&mut self, wanted: usize) {
        let active = self.entries.iter().filter(|entry| entry.ticket.is_active()).count();
        (active..wanted).for_each(|_| self.push(Ticket::new()));
        let idle = self.entries.iter_mut().rev().filter(|entry| entry.needs_offer());
        for entry in idle.take(active.saturating_sub(wanted)) {
            entry.ticket.state = TicketState::Cancelled;
            self.needs_update = true;
        }
    }

    /// Returns the tickets to send, if the queue needs an update.
    fn start_update(&mut self) -> Option<Vec<Ticket>> {
        let is_due = std::mem::take(&mut self.needs_update) && !self.entries.is_empty();
        is_due.then(|| self.entries.iter().map(|entry| entry.ticket).collect())
    }

    fn finish_update(&mut self, sent: &[Ticket]) {
        self.entries.retain_mut(|entry| {
            let was_sent = sent.contains(&entry.ticket);
            if was_sent && entry.needs_offer() {
                entry.ticket.state = TicketState::Waiting;
            }
            entry.ticket.is_active() || !was_sent
        });
    }

    /// Decides what to do with `offer`, and marks its ticket as trying unless the offer is ignored. `is_awaited` says
    /// whether this locker is already waiting for the permit's key.
    fn plan(&mut self, offer: PermitOffer, has_secondary: bool, is_awaited: bool) -> Plan {
        let Some(entry) = self.get(offer.ticket) else {
            // A delayed request may have queued the ticket again. Cancelling it passes the permit on.
            self.push(Ticket { id: offer.ticket, state: TicketState::Cancelled });
            return Plan::Ignore;
        };
        if !entry.needs_offer() {
            return Plan::Ignore;
        }
        // A slow server repeats an offer until it receives the refusal, which accepting it would postpone forever.
        if is_awaited && entry.ticket.state == TicketState::Refused(offer.index) {
            return Plan::Ignore;
        }
        entry.ticket.state = TicketState::Trying(offer.index);
        if is_awaited {
            Plan::Refuse { after: RETRY_DELAY }
        } else if has_secondary {
            // The first offer is usually free. After one that wasn't, more secondary locks are probably held.
            let is_first_offer = entry.failed_indexes[0].is_none();
            Plan::WaitForKey {
                refuse_after: if is_first_offer { FIRST_OFFER_TIMEOUT } else { Duration::ZERO },
            }
        } else if entry.failed_indexes == [Some(offer.index); 2] {
            Plan::Try { after: RETRY_DELAY }
        } else {
            Plan::Try { after: Duration::ZERO }
        }
    }

    fn finish_attempt(&mut self, offer: PermitOffer, is_granted: bool) {
        // With a secondary lock, another key may have served the ticket.
        let Some(entry) = self.get(offer.ticket).filter(|entry| entry.ticket.is_active()) else { return };
        if is_granted {
            entry.ticket.state = TicketState::Served(offer.index);
        } else {
            entry.ticket.state = TicketState::Refused(offer.index);
            entry.failed_indexes = [Some(offer.index), entry.failed_indexes[0]];
        }
        self.needs_update = true;
    }
}

impl Entry {
    fn needs_offer(&self) -> bool {
        matches!(self.ticket.state, TicketState::Waiting | TicketState::Refused(_))
    }
}
