//! What a claim asks the servers, and when a waiter asks again.

use std::time::Duration;

use lock_core::backend::{BootInstant, Claim};
use lock_redis::{Names, RESERVATION};

use crate::{
    protocol::{
        names::{lock_and_queue, register_of},
        scripts::{ACQUIRE, OnBusy, RELEASE, Request, now},
    },
    store::{RedlockStore, claim_state::QueuePosition, tally::Tally},
};

impl RedlockStore {
    pub(crate) fn vote_request(&self, claim: &Claim, names: &Names, token: u64, on_busy: OnBusy) -> Request {
        let mut arguments = vec![
            claim.owner().to_string(),
            claim.ttl().as_millis().to_string(),
            on_busy.word().to_owned(),
            names.fence().to_owned(),
            token.to_string(),
        ];
        if let Some(slot) = claim.slot() {
            arguments.extend([slot.epoch().to_string(), register_of(slot.slot())]);
        }
        if let OnBusy::Wait { ticket, is_notifiable } = on_busy {
            arguments.resize(7, String::new());
            arguments.extend([
                self.member_suffix(is_notifiable).to_owned(),
                ticket.unwrap_or_else(now).to_string(),
            ]);
        }
        let metadata = self.servers.names.metadata.clone();
        let keys = vec![names.lock().to_owned(), metadata, names.queue().to_owned()];
        Request { script: &ACQUIRE, keys, arguments }
    }

    /// Returns how long a queued waiter sleeps unless it is notified. Its acquire started at `sent`.
    pub(crate) fn next_poll_in(
        &self,
        claim: &Claim,
        tally: &Tally,
        is_notifiable: bool,
        sent: BootInstant,
    ) -> Duration {
        let free_in = tally.free_in().unwrap_or(RESERVATION);
        if !is_notifiable || !self.is_subscribed() {
            // A waiter that gets no notifications must poll before its reservation expires.
            free_in.min(RESERVATION / 3)
        } else if tally.is_queued_everywhere()
            && self.subscribers.iter().all(|subscriber| subscriber.is_connected_since(sent))
        {
            free_in
        } else {
            // A server only notifies a waiter that is both queued and subscribed there. Those two majorities may share
            // just one server, which the release may not reach. Polling also detects a server that has come back
            // without its data, and starts its recovery.
            free_in.min(claim.ttl() / 10)
        }
    }

    /// Returns whether this locker is currently subscribed on a majority of the servers.
    fn is_subscribed(&self) -> bool {
        self.count_subscribers(true) >= self.servers.majority()
    }

    fn count_subscribers(&self, connected: bool) -> usize {
        self.subscribers.iter().filter(|subscriber| subscriber.is_connected() == Some(connected)).count()
    }

    /// Decides whether a claim joins the queues if the key is busy.
    ///
    /// A queued claim keeps its ticket, and stays notifiable if it ever was. A locker's first waiter doesn't join,
    /// because the locker hasn't subscribed yet. It retries soon.
    pub(crate) fn on_busy(&self, claim: &Claim) -> OnBusy {
        if !claim.waits() {
            return OnBusy::GiveUp;
        }
        let position = QueuePosition::of(claim);
        let is_subscribed = self.is_subscribed();
        if !is_subscribed && position.is_none() && self.count_subscribers(false) == 0 {
            return OnBusy::GiveUp;
        }
        let can_notify = is_subscribed && self.servers.voters.iter().all(|voter| voter.may_publish());
        let is_notifiable = can_notify || position.is_some_and(|position| position.is_notifiable);
        OnBusy::Wait { ticket: position.map(|position| position.ticket), is_notifiable }
    }

    /// Returns what follows the owner ID in a queue member: the waiter's channel, or "?" if it can't be notified. See
    /// `queue.lua`.
    pub(crate) fn member_suffix(&self, is_notifiable: bool) -> &str {
        if is_notifiable { &self.servers.channel } else { "?" }
    }

    pub(crate) fn release_request(&self, claim: &Claim, names: &Names) -> Request {
        let mut arguments = vec![claim.owner().to_string()];
        if claim.waits() {
            arguments.push(self.servers.channel.clone());
        }
        Request { script: &RELEASE, keys: lock_and_queue(names), arguments }
    }
}
