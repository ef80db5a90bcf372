//! What a claim asks the servers, and when a waiter asks again.

use std::time::Duration;

use lock_core::backend::{BootInstant, Claim};
use lock_redis::{Names, RESERVATION};

use crate::{
    protocol::{
        names::{of_queue, register_of},
        scripts::{ACQUIRE, RELEASE, Refused, Request, now},
    },
    store::{RedlockStore, claim_state::Place, tally::Tally},
};

impl RedlockStore {
    pub(crate) fn vote_request(&self, claim: &Claim, names: &Names, token: u64, refused: Refused) -> Request {
        let mut arguments = vec![
            claim.owner().to_string(),
            claim.ttl().as_millis().to_string(),
            refused.word().to_owned(),
            names.fence().to_owned(),
            token.to_string(),
        ];
        if let Some(slot) = claim.slot() {
            arguments.extend([slot.epoch().to_string(), register_of(slot.slot())]);
        }
        if let Refused::Waits { ticket, is_told } = refused {
            arguments.resize(7, String::new());
            arguments.extend([self.stands_as(is_told).to_owned(), ticket.unwrap_or_else(now).to_string()]);
        }
        let memory = self.servers.names.memory.clone();
        let keys = vec![names.lock().to_owned(), memory, names.queue().to_owned()];
        Request { script: &ACQUIRE, keys, arguments }
    }

    /// Returns when a waiter with a place looks again, if no notice comes. It has asked for the votes since `sent`.
    pub(crate) fn next_look(
        &self,
        claim: &Claim,
        tally: &Tally,
        is_told: bool,
        sent: BootInstant,
    ) -> Duration {
        let free_in = tally.free_in().unwrap_or(RESERVATION);
        if !is_told || !self.listens() {
            // A waiter that does not hear of its turn has to look before a reservation ends.
            free_in.min(RESERVATION / 3)
        } else if tally.has_all_places()
            && self.notices.iter().all(|notices| notices.is_connected_since(sent))
        {
            free_in
        } else {
            // A server tells only a waiter that has a place there and listens. Two majorities, of places and of
            // listeners, may share a single server, which the release may miss. A look also notices a server that came
            // back without its vote, and has the vote restored.
            free_in.min(claim.ttl() / 10)
        }
    }

    /// Returns whether the waiters of this locker hear now that it is their turn.
    fn listens(&self) -> bool {
        self.count_notices(true) >= self.servers.majority()
    }

    fn count_notices(&self, connected: bool) -> usize {
        self.notices.iter().filter(|notices| notices.is_connected() == Some(connected)).count()
    }

    /// Returns what a refused claim does. A claim with a place keeps its ticket, and is told of its turn if it ever
    /// could be. The first waiter of a locker goes, since no connection listens for turns yet, and asks again soon.
    pub(crate) fn refused(&self, claim: &Claim) -> Refused {
        if !claim.waits() {
            return Refused::Goes;
        }
        let place = Place::of(claim);
        let listens = self.listens();
        if !listens && place.is_none() && self.count_notices(false) == 0 {
            return Refused::Goes;
        }
        let can_be_told = listens && self.servers.voters.iter().all(|voter| voter.may_publish());
        let is_told = can_be_told || place.is_some_and(|place| place.is_told);
        Refused::Waits { ticket: place.map(|place| place.ticket), is_told }
    }

    /// Returns what follows the owner id of a claim in the queues: the channel on which the waiter is told of its turn,
    /// or "?" for a waiter that cannot be told; see `queue.lua`.
    pub(crate) fn stands_as(&self, is_told: bool) -> &str {
        if is_told { &self.servers.channel } else { "?" }
    }

    pub(crate) fn ending(&self, claim: &Claim, names: &Names) -> Request {
        let mut arguments = vec![claim.owner().to_string()];
        if claim.waits() {
            arguments.push(self.servers.channel.clone());
        }
        Request { script: &RELEASE, keys: of_queue(names), arguments }
    }
}
