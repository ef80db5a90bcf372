//! The client side of a semaphore's queue; see `permits.lua`.

use std::{collections::HashMap, time::Duration};

use lock_core::{
    Error, ErrorKind, Result,
    backend::{
        BootInstant, BoxFuture, OwnerId, PermitOffer, PermitQueue, PermitWaiter, Semaphore, Ticket,
        TicketState, restart_timeout,
    },
};
use lock_redis_common::Mailbox;
use parking_lot::Mutex;
use tokio::time::{self, Instant};

use crate::{error, protocol::scripts::UPDATE_TICKETS, store::SetnxStore};

/// How often a waiter checks for permits that became free without a notification.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often a waiter checks if it cannot be notified. It has to see an offer well within the offer's one second.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The response time from which a waiter asks for longer offers. Otherwise faster clients could take every permit that
/// is offered to it.
const SLOW_RESPONSE: Duration = Duration::from_millis(250);

/// The most by which an offer is extended. A waiter that hangs delays a permit for that much longer.
const MAX_GRACE: Duration = Duration::from_secs(4);

/// The queue position of each ticket. The server discards it with an offer, but the offered permit may be busy.
type Positions = Mutex<HashMap<OwnerId, String>>;

/// How the server treats tickets for which no permit is free.
#[derive(Clone, Copy)]
enum Mode<'a> {
    Try,
    /// The tickets stay in the queue. `recipient` is ` <channel> <mailbox>`.
    Wait {
        recipient: &'a str,
        is_subscribed: bool,
        /// How much longer than usual an offer must last.
        grace: Duration,
    },
}

impl PermitQueue for SetnxStore {
    fn find<'a>(&'a self, semaphore: &'a Semaphore, ticket: Ticket) -> BoxFuture<'a, Result<Option<usize>>> {
        Box::pin(async move {
            let offers: Vec<PermitOffer> =
                self.update_tickets(semaphore, Mode::Try, &[ticket], &Positions::default()).await?;
            Ok(offers.first().map(|offer| offer.index))
        })
    }

    fn waiter<'a>(&'a self, semaphore: &'a Semaphore) -> Box<dyn PermitWaiter + 'a> {
        let mailbox = self.writers.subscriber.mailbox();
        Box::new(Waiter {
            store: self,
            semaphore,
            recipient: format!(" {} {}", self.writers.channel(), mailbox.address()),
            mailbox,
            positions: Positions::default(),
            next_poll: Mutex::new(Instant::now() + POLL_INTERVAL),
            subscribed_since: Mutex::new(None),
            latency: Mutex::default(),
        })
    }
}

impl SetnxStore {
    /// Runs `update_tickets.lua` until a ticket has an offer or the scan is complete.
    async fn update_tickets(
        &self,
        semaphore: &Semaphore,
        mode: Mode<'_>,
        tickets: &[Ticket],
        positions: &Positions,
    ) -> Result<Vec<PermitOffer>> {
        if !self.node.has_connected() {
            self.node.connect().await?;
        }
        if !self.uses_permit_queue() {
            let message =
                "the server is in cluster mode, which limits the size of a semaphore; use fewer permits";
            return Err(Error::new(ErrorKind::Unsupported, message)
                .with_server(self.node.server())
                .without_effect());
        }
        let (verb, recipient, is_subscribed, grace) = match mode {
            Mode::Try => ("try", " ", false, Duration::ZERO),
            Mode::Wait { recipient, is_subscribed, grace } => ("wait", recipient, is_subscribed, grace),
        };
        let count = semaphore.count().to_string();
        let grace = grace.as_millis().to_string();
        let mut from = "0".to_owned();
        let names: [String; 3] = self.prefix.semaphore(semaphore.name().as_str());
        loop {
            let per_ticket: Vec<[String; 4]> =
                tickets.iter().filter_map(|ticket| ticket_arguments(ticket, positions)).collect();
            let mut arguments: Vec<&str> = vec![verb, &count, recipient, flag(is_subscribed), &from, &grace];
            arguments.extend(per_ticket.iter().flatten().chain(&names).map(String::as_str));
            let reply: Vec<String> = self
                .node
                .run(&UPDATE_TICKETS, &[], &arguments)
                .await
                .map_err(error::unsupported_if_rejected)?
                .value;
            let (resume, results) = reply
                .split_first()
                .ok_or_else(|| error::unexpected_response(self.node.server(), "the response is empty"))?;
            let mut offers: Vec<PermitOffer> = Vec::new();
            for result in results.chunks_exact(3) {
                if let Some(id) = OwnerId::parse(&result[0]) {
                    positions.lock().insert(id, result[1].clone());
                }
                offers.extend(parse_offer(&result[0], &result[2]));
            }
            if resume == "0" || !offers.is_empty() {
                return Ok(offers);
            }
            from.clone_from(resume);
            restart_timeout();
        }
    }
}

struct Waiter<'a> {
    store: &'a SetnxStore,
    semaphore: &'a Semaphore,
    mailbox: Mailbox<'a>,
    recipient: String,
    positions: Positions,
    next_poll: Mutex<Instant>,
    /// When the last update was sent, if it requested notifications.
    subscribed_since: Mutex<Option<BootInstant>>,
    /// How long the last update took.
    latency: Mutex<Duration>,
}

impl Waiter<'_> {
    /// Returns whether offers reach the mailbox. Gives up before the update times out.
    async fn subscribe(&self) -> bool {
        let SetnxStore { node, writers, request_timeout, .. } = self.store;
        node.may_publish()
            && matches!(time::timeout(*request_timeout / 2, writers.subscriber.connect()).await, Ok(Ok(())))
    }

    /// Returns whether the subscription has been interrupted since the last update. Reports that only once.
    fn may_have_missed_offer(&self) -> bool {
        let was_interrupted =
            |since: &mut BootInstant| !self.store.writers.subscriber.is_connected_since(*since);
        self.subscribed_since.lock().take_if(was_interrupted).is_some()
    }
}

impl PermitWaiter for Waiter<'_> {
    fn update<'a>(&'a self, tickets: &'a [Ticket]) -> BoxFuture<'a, Result<Vec<PermitOffer>>> {
        Box::pin(async move {
            let is_subscribed = tickets.iter().any(Ticket::is_active) && self.subscribe().await;
            *self.subscribed_since.lock() = is_subscribed.then(BootInstant::now);
            restart_timeout();
            let latency = *self.latency.lock();
            let grace = if latency < SLOW_RESPONSE { Duration::ZERO } else { MAX_GRACE.min(2 * latency) };
            let mode = Mode::Wait { recipient: &self.recipient, is_subscribed, grace };
            let sent = Instant::now();
            let offers: Vec<PermitOffer> =
                self.store.update_tickets(self.semaphore, mode, tickets, &self.positions).await?;
            *self.latency.lock() = sent.elapsed();
            for ticket in tickets.iter().filter(|ticket| !ticket.is_active()) {
                self.positions.lock().remove(&ticket.id);
            }
            *self.next_poll.lock() =
                Instant::now() + if is_subscribed { POLL_INTERVAL } else { FAST_POLL_INTERVAL };
            Ok(offers)
        })
    }

    fn offers(&self) -> BoxFuture<'_, Result<Vec<PermitOffer>>> {
        Box::pin(async {
            loop {
                let now = Instant::now();
                let due = *self.next_poll.lock();
                if now >= due || self.may_have_missed_offer() {
                    *self.next_poll.lock() = now + POLL_INTERVAL;
                    return Ok(Vec::new());
                }
                // An update may move the next poll forward or back in the meantime.
                if let Ok(messages) =
                    time::timeout_at(due.min(now + FAST_POLL_INTERVAL), self.mailbox.receive()).await
                {
                    let parts = messages.iter().filter_map(|message| message.split_once(' '));
                    return Ok(parts.filter_map(|(ticket, index)| parse_offer(ticket, index)).collect());
                }
            }
        })
    }
}

/// Returns a ticket's arguments for `update_tickets.lua`, or `None` if the server has nothing to do for it.
fn ticket_arguments(ticket: &Ticket, positions: &Positions) -> Option<[String; 4]> {
    let tried = match ticket.state {
        TicketState::Trying(_) => return None,
        TicketState::Refused(index) | TicketState::Served(index) => index.to_string(),
        TicketState::Waiting | TicketState::Cancelled => String::new(),
    };
    let position = positions.lock().get(&ticket.id).cloned().unwrap_or_default();
    Some([ticket.id.to_string(), flag(ticket.is_active()).to_owned(), tried, position])
}

fn flag(is_set: bool) -> &'static str {
    if is_set { "1" } else { "0" }
}

fn parse_offer(ticket: &str, index: &str) -> Option<PermitOffer> {
    Some(PermitOffer { ticket: OwnerId::parse(ticket)?, index: index.parse().ok()? })
}
