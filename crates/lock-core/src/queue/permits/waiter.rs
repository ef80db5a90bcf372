//! The tickets of one locker for one semaphore: storing them in a session, and offering them permits.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use tokio::{
    task::JoinSet,
    time::{self, Instant},
};

use crate::{
    backend::{
        permit_mirror::PermitMirror,
        permit_queue::{PermitOffer, PermitWaiter, Semaphore, Ticket, TicketState},
        queue_store::QueueStore,
        ticket_store::{TicketStore, TicketsAdded},
    },
    claim::OwnerId,
    engine::{Engine, lease::Lease, permit_waiter::as_rejection},
    error::{Effect, Error, ErrorKind, Result},
    queue::{Queued, StoreHandle, session::Session},
    request::{
        backoff::Delays,
        timeout::{restart_timeout, with_checked_timeout},
    },
    util::{future::BoxFuture, mutex::Mutex},
    validity::LossReason,
};

/// The maximum number of tickets in one request.
const MAX_PER_REQUEST: usize = 64;

/// How long a permit counts as held if it could not be locked although the mirror shows it as free. The mirror may be
/// lagging, or the holder may have no record, like the placeholder of an evicted one.
const BUSY_BACKOFF: Duration = Duration::from_secs(1);

/// The longest delay before a failed cleanup is retried.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

type SharedSession<Q> = Arc<Lease<Session<Q>>>;

pub(super) struct SessionWaiter<'a, Q: QueueStore> {
    queued: &'a Queued<Q>,
    semaphore: &'a Semaphore,
    mirror: Arc<PermitMirror>,
    state: Mutex<State<Q>>,
}

struct State<Q: QueueStore> {
    /// The session that the tickets belong to.
    session: Option<SharedSession<Q>>,
    /// The task that keeps the mirror up to date. Dropping the set cancels it.
    watch: JoinSet<()>,
    tickets: HashMap<OwnerId, OwnTicket>,
    /// The permits that could not be locked, and until when they count as held.
    busy: Vec<(Attempt, Instant)>,
}

#[derive(Default)]
struct OwnTicket {
    /// A ticket that is missing from the mirror after this instant was deleted. `None` if the ticket needs to be added.
    visible_by: Option<Instant>,
    /// Whether the servers have ever confirmed the ticket in this session.
    was_added: bool,
    /// The number of `TicketStore::add` calls whose request may still reach the servers.
    delayed_adds: usize,
    /// The offer whose outcome is not known yet. A ticket gets one offer at a time.
    attempt: Option<Attempt>,
}

#[derive(Clone, Copy)]
struct Attempt {
    index: usize,
    /// The version of the permit when it was offered.
    version: u64,
}

impl<'a, Q: QueueStore> SessionWaiter<'a, Q> {
    pub(super) fn new(queued: &'a Queued<Q>, semaphore: &'a Semaphore) -> Self {
        let mirror = Arc::new(PermitMirror::new(Q::CAPABILITIES.max_permits));
        let state: State<Q> =
            State { session: None, watch: JoinSet::new(), tickets: HashMap::new(), busy: Vec::new() };
        Self { queued, semaphore, mirror, state: Mutex::new(state) }
    }

    /// Returns the session of the tickets, unless it was lost.
    fn valid_session(&self) -> Option<SharedSession<Q>> {
        self.state.lock().session.clone().filter(|session| session.validity().is_valid())
    }

    /// Removes the tickets that no longer need a permit. The tickets of a lost session expire with it.
    async fn remove_finished(&self, tickets: &[Ticket]) -> Result<()> {
        let finished: Vec<OwnerId> =
            tickets.iter().filter(|ticket| !ticket.is_active()).map(|ticket| ticket.id).collect();
        for ids in finished.chunks(MAX_PER_REQUEST) {
            if let Some(session) = self.valid_session() {
                let delayed: Effect = self.state.lock().delayed(ids);
                let store = tickets_of(self.queued.store());
                store.remove(&session.subject().inner, self.semaphore, ids, delayed).await?;
                restart_timeout();
            }
            self.state.lock().tickets.retain(|id, _| !ids.contains(id));
            self.queued.offered.forget(ids);
        }
        Ok(())
    }

    /// Adds the active tickets that are not in the queue, and starts the watch.
    async fn add_missing(&self, tickets: &[Ticket]) -> Result<()> {
        let session = match self.valid_session() {
            Some(session) => session,
            None => {
                let session = self.queued.session(0).await?;
                restart_timeout();
                self.state.lock().set_session(Some(Arc::clone(&session)));
                session
            }
        };
        let ids = self.state.lock().begin_add(tickets);
        if !ids.is_empty() {
            let store = tickets_of(self.queued.store());
            let added = store.add(&session.subject().inner, self.semaphore, &ids).await;
            let visible_by: Option<Instant> = Instant::now().checked_add(self.queued.engine.timing.ttl());
            match added {
                Ok(TicketsAdded::Queued(delayed)) => self.state.lock().finish_add(&ids, visible_by, delayed),
                Ok(TicketsAdded::SessionOver) => {
                    session.validity().end(LossReason::SessionEnded);
                    let message = "the session expired while waiting for a permit";
                    return Err(Error::new(ErrorKind::Unavailable, message));
                }
                Err(error) => {
                    self.state.lock().finish_add(&ids, None, error.effect());
                    return Err(error);
                }
            }
        }
        let mut state = self.state.lock();
        if state.watch.is_empty() && state.session.is_some() {
            let semaphore = self.semaphore.clone();
            let mirror = Arc::clone(&self.mirror);
            let watch_loop = watch(session, semaphore, mirror, Arc::clone(&self.queued.engine));
            state.watch.spawn_on(watch_loop, &self.queued.engine.runtime);
        }
        Ok(())
    }

    /// Returns new offers, an empty list if the tickets need an update, or `None` if there is nothing to do.
    fn next_offers(&self) -> Option<Vec<PermitOffer>> {
        let mut state = self.state.lock();
        let now = Instant::now();
        if state.session.as_ref().is_some_and(|session| !session.validity().is_valid()) {
            state.set_session(None);
            return Some(Vec::new());
        }
        let State { tickets, busy, .. } = &mut *state;
        let records = self.mirror.records.lock();
        let visible: HashSet<OwnerId> = records.tickets().filter(|id| tickets.contains_key(id)).collect();
        let mut is_deleted = false;
        for (id, ticket) in tickets.iter_mut().filter(|(_, ticket)| ticket.attempt.is_none()) {
            if visible.contains(id) {
                ticket.visible_by = ticket.visible_by.and(Some(now));
            } else {
                is_deleted |= ticket.visible_by.take_if(|visible_by| *visible_by <= now).is_some();
            }
        }
        if is_deleted {
            return Some(Vec::new());
        }
        busy.retain(|(attempt, until)| now < *until && records.version(attempt.index) == attempt.version);
        let attempts = tickets.values().filter_map(|ticket| ticket.attempt);
        let unavailable: HashSet<usize> =
            attempts.chain(busy.iter().map(|(attempt, _)| *attempt)).map(|attempt| attempt.index).collect();
        let is_trying = |id: OwnerId| tickets.get(&id).is_some_and(|ticket| ticket.attempt.is_some());
        let (mut offers, _) =
            records.assign(self.semaphore.count(), is_trying, |index| unavailable.contains(&index));
        offers.retain(|&PermitOffer { ticket: id, index }| match tickets.get_mut(&id) {
            Some(ticket) if ticket.attempt.is_none() && index < self.semaphore.count() => {
                ticket.attempt = Some(Attempt { index, version: records.version(index) });
                self.queued.offered.insert(self.semaphore.key(index), id);
                true
            }
            _ => false,
        });
        (!offers.is_empty()).then_some(offers)
    }
}

impl<Q: QueueStore> PermitWaiter for SessionWaiter<'_, Q> {
    fn update<'a>(&'a self, tickets: &'a [Ticket]) -> BoxFuture<'a, Result<Vec<PermitOffer>>> {
        Box::pin(async move {
            self.remove_finished(tickets).await?;
            if tickets.iter().any(Ticket::is_active) {
                self.add_missing(tickets).await?;
            }
            // This comes last because a failed update is retried, and the retry must not clear a newer attempt.
            self.state.lock().record_failed_attempts(tickets);
            self.mirror.changed.notify_one();
            Ok(Vec::new())
        })
    }

    fn offers(&self) -> BoxFuture<'_, Result<Vec<PermitOffer>>> {
        Box::pin(async move {
            loop {
                if let Some(error) = self.mirror.failure.lock().clone() {
                    return Err(error);
                }
                if let Some(offers) = self.next_offers() {
                    return Ok(offers);
                }
                let retry: Option<Instant> = self.state.lock().busy.first().map(|(_, until)| *until);
                tokio::select! {
                    () = self.mirror.changed.notified() => {}
                    () = time::sleep_until(retry.unwrap_or_else(Instant::now)), if retry.is_some() => {}
                }
            }
        })
    }
}

/// Removes any remaining tickets in the background. Each would otherwise block a permit for as long as the session
/// lives.
impl<Q: QueueStore> Drop for SessionWaiter<'_, Q> {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        let mut ids: Vec<OwnerId> = state.tickets.keys().copied().collect();
        self.queued.offered.forget(&ids);
        // A user who isn't allowed to add tickets can't remove them either, so that would be retried forever.
        ids.retain(|id| state.tickets[id].was_added || state.tickets[id].delayed_adds > 0);
        if let Some(session) = state.session.take().filter(|_| !ids.is_empty()) {
            let cleanup = clean_up(session, self.semaphore.clone(), state.delayed(&ids), ids);
            self.queued.engine.runtime.spawn(cleanup);
        }
    }
}

impl<Q: QueueStore> State<Q> {
    fn set_session(&mut self, session: Option<SharedSession<Q>>) {
        self.session = session;
        self.watch = JoinSet::new();
        for ticket in self.tickets.values_mut() {
            *ticket = OwnTicket { attempt: ticket.attempt, ..OwnTicket::default() };
        }
    }

    /// Returns whether a request to add one of these tickets may still reach the servers.
    fn delayed(&self, ids: &[OwnerId]) -> Effect {
        let mut tickets = ids.iter().filter_map(|id| self.tickets.get(id));
        if tickets.any(|ticket| ticket.delayed_adds > 0) { Effect::Possible } else { Effect::None }
    }

    /// Returns the tickets to add. Their request counts as delayed until `finish_add`, because it may be cancelled.
    fn begin_add(&mut self, tickets: &[Ticket]) -> Vec<OwnerId> {
        let mut ids = Vec::new();
        for ticket in tickets.iter().filter(|ticket| ticket.is_active()) {
            let own = self.tickets.entry(ticket.id).or_default();
            if own.visible_by.is_none() {
                own.delayed_adds += 1;
                ids.push(ticket.id);
            }
        }
        ids
    }

    fn finish_add(&mut self, ids: &[OwnerId], visible_by: Option<Instant>, delayed: Effect) {
        // If the session was lost in the meantime, the tickets must be added again.
        if self.session.is_none() {
            return;
        }
        for (_, ticket) in self.tickets.iter_mut().filter(|(id, _)| ids.contains(id)) {
            ticket.visible_by = visible_by;
            ticket.was_added |= visible_by.is_some();
            ticket.delayed_adds -= usize::from(delayed == Effect::None);
        }
    }

    fn record_failed_attempts(&mut self, tickets: &[Ticket]) {
        for ticket in tickets.iter().filter(|ticket| matches!(ticket.state, TicketState::Refused(_))) {
            if let Some(own) = self.tickets.get_mut(&ticket.id)
                && let Some(attempt) = own.attempt.take()
            {
                // The offer shows that the mirror had the ticket. If it is missing now, another caller of this locker
                // took the permit, and its claim deleted the ticket.
                own.visible_by = own.visible_by.and(Some(Instant::now()));
                self.busy.push((attempt, Instant::now() + BUSY_BACKOFF));
            }
        }
    }
}

/// Keeps `mirror` up to date until the session is lost or a permanent error occurs, and then wakes the waiter.
async fn watch<Q: QueueStore>(
    session: SharedSession<Q>,
    semaphore: Semaphore,
    mirror: Arc<PermitMirror>,
    engine: Arc<Engine<StoreHandle<Q>>>,
) {
    let store = tickets_of(session.subject().store());
    let inner = &session.subject().inner;
    let watch_loop = async {
        let (mut retries, mut has_worked) = (engine.retry_policy.unlimited_retries(), false);
        loop {
            match time::timeout(engine.timing.ttl(), store.watch(inner, &semaphore, &mirror)).await {
                Err(_) => (retries, has_worked) = (engine.retry_policy.unlimited_retries(), true),
                Ok(Err(error)) => {
                    let error = if has_worked { as_rejection(error) } else { error };
                    if let Err(error) = retries.pause(error).await {
                        return error;
                    }
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = session.validity().ended() => {}
        error = watch_loop => *mirror.failure.lock() = Some(error),
    }
    mirror.changed.notify_one();
}

/// Removes tickets, and retries for as long as their session is valid.
async fn clean_up<Q: QueueStore>(
    session: SharedSession<Q>,
    semaphore: Semaphore,
    delayed: Effect,
    tickets: Vec<OwnerId>,
) {
    let store = tickets_of(session.subject().store());
    let inner = &session.subject().inner;
    let timeout = session.subject().request_timeout;
    let mut delays = Delays::new(Duration::from_millis(10), MAX_RETRY_DELAY);
    for ids in tickets.chunks(MAX_PER_REQUEST) {
        while let Err(error) =
            with_checked_timeout(timeout, store.remove(inner, &semaphore, ids, delayed)).await
        {
            if !session.validity().is_valid() {
                return;
            }
            tracing::debug!(%error, "cannot leave the queue of a semaphore; retrying");
            delays.wait().await;
        }
    }
}

pub(super) fn tickets_of<Q: QueueStore>(store: &Q) -> &dyn TicketStore<Q::Session> {
    store.ticket_store().expect("`Queued` only exposes a queue if its store has tickets")
}
