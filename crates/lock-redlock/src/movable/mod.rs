//! Slots on several independent servers: each marker is a register on which a majority agrees, and the copy of a hold
//! is a vote without a time to live.

mod broadcast;
mod paxos;
mod proposer;
mod recovery;
mod scan;

use std::sync::Arc;

use futures_util::StreamExt;
use lock_core::{
    Error, Key, Locker, Options, Result,
    backend::{BootInstant, BoxFuture, Claim, Effect, Leased},
    movable::{Epoch, Marker, MovableLease, NotOpen, Slot, SlotHold, SlotStore},
};
use lock_redis::{Prefix, Response, Target, lock_value, prefix_pattern};

use self::broadcast::{
    ACCEPT, ADOPT, Answers, CENSUS, DROP_COPY, LEARN, PREPARE, PUT_COPIES, REGISTERS, Said,
};
pub(crate) use self::proposer::Markers;
use crate::{
    RedlockLocker, RedlockStore,
    client::{
        Servers,
        fan_out::{Asked, indexed},
        voter::Voter,
    },
    protocol::{
        names::{RedlockNames, of_queue, register_of},
        scripts::{ACQUIRE, Request},
    },
};

/// How many copies one request writes at most.
const MOST_COPIES: usize = 200;

/// How often a request is sent at most, if servers lag behind.
const MOST_AGAIN: usize = 3;

impl RedlockLocker {
    /// Connects like [`connect`](Self::connect), but to one shard of a sharded lock space. A key is granted only while
    /// its shard slot is open here. Applications use `lock-sharded` instead of calling this.
    ///
    /// # Errors
    ///
    /// The same as for [`connect`](Self::connect).
    ///
    /// # Cancel safety
    ///
    /// The same as for [`connect`](Self::connect).
    pub async fn connect_movable<T>(targets: impl IntoIterator<Item = T>, options: Options) -> Result<Self>
    where
        T: TryInto<Target>,
        Error: From<T::Error>,
    {
        let targets = targets.into_iter().map(TryInto::try_into).collect::<Result<Vec<Target>, _>>()?;
        let names = RedlockNames::by_slot(&options)?;
        let store = RedlockStore::connect(targets, names, &options, Some(to_restore)).await?;
        Ok(Self(Locker::new(Leased::movable(store, &options)?)))
    }
}

impl RedlockNames {
    /// Makes the names of locks whose slots can move: `<prefix>:{redslot:<slot>}:<key>`. These locks share no data with
    /// locks without slots, so a server may have a vote for the former and none for the latter, or the reverse.
    fn by_slot(options: &Options) -> Result<Self> {
        Ok(Self {
            prefix: Prefix::new(options.prefix())?.marked("redslot:").by_slot(),
            memory: format!("{}:{{redlock}}#slots", options.prefix()),
            trusting: vec![&ACQUIRE, &PREPARE, &ACCEPT, &LEARN, &REGISTERS, &CENSUS, &PUT_COPIES, &ADOPT],
            earlier: Vec::new(),
        })
    }

    /// Returns what the names of all locks of all slots begin with.
    fn slots(&self) -> String {
        let first = self.prefix.slot(Slot::default());
        first[..first.len() - "00}:".len()].to_owned()
    }
}

fn to_restore(servers: &Servers) -> BoxFuture<'_, Result<Vec<String>>> {
    Box::pin(recovery::to_restore(servers))
}

impl RedlockStore {
    /// Writes some copies to a majority of the servers. Returns `false` if the slot is not being prepared.
    async fn put_some(&self, slot: Slot, preparing: &Marker, copies: &[SlotHold]) -> Result<bool> {
        let epoch = preparing.epoch();
        let mut keys = vec![self.servers.names.memory.clone()];
        let mut arguments = vec![register_of(slot), preparing.to_string()];
        for copy in copies {
            if let Some(value) = crate::protocol::value::copied(copy, epoch) {
                keys.push(self.names(&copy.key).lock().to_owned());
                arguments.push(value);
            }
        }
        let majority = self.servers.majority();
        for again in 1.. {
            let (mut answers, sent) = (self.markers.answers(), BootInstant::now());
            let request = Request { script: &PUT_COPIES, keys: keys.clone(), arguments: arguments.clone() };
            let hear = |index, reply| {
                answers.hear(index, reply);
                answers.count("yes") >= majority
            };
            let is_put = self.servers.until(request, hear).await;
            // A server that wrote the copies long ago may have lost them since, and have its vote back.
            if BootInstant::now().since(sent) > self.servers.limit {
                return Err(Error::no_response(self.servers.limit));
            }
            if is_put {
                return Ok(true);
            }
            // Reading the marker also teaches the servers that lag behind.
            if self.markers.read(slot).await?.as_ref() != Some(preparing) {
                return Ok(false);
            }
            if answers.count("closed") == 0 || again == MOST_AGAIN {
                return Err(answers.unavailable(&self.servers));
            }
        }
        unreachable!("the last one returns")
    }
}

impl SlotStore for RedlockStore {
    async fn identity(&self) -> Result<String> {
        let id = self.markers.identity().await?;
        Ok(format!("Redis servers {id}, prefix {}", self.servers.names.slots()))
    }

    async fn markers(&self) -> Result<Vec<(Slot, Marker)>> {
        self.markers.read_all().await
    }

    async fn marker(&self, slot: Slot) -> Result<Option<Marker>> {
        self.markers.read(slot).await
    }

    async fn change_marker(&self, slot: Slot, from: Option<&Marker>, to: &Marker) -> Result<bool> {
        self.markers.change(slot, from, to).await
    }

    async fn holds(&self, slot: Slot, key: Option<&Key>) -> Result<Vec<SlotHold>> {
        let prefix = self.servers.names.prefix.slot(slot);
        let agreed = self.markers.agreed(slot).await?.map(|agreed| (register_of(slot), agreed));
        let marker = agreed.as_ref().map(|(_, agreed)| agreed.value.parse::<Marker>()).transpose()?;
        let wanted = match key {
            Some(key) => [self.names(key).lock(), "name"].map(str::to_owned),
            None => [prefix_pattern(&prefix), "all".to_owned()],
        };
        for look in 1.. {
            // A repeated census waits for all servers, since the slowest may decide which of two claims has the hold.
            let (wanted, answers) = (wanted.clone(), self.markers.answers());
            let heard = scan::take(&self.servers, wanted, agreed.as_ref(), look > 1, answers).await?;
            match scan::holds(self.servers.voters.len(), &prefix, &heard, marker.as_ref()) {
                Err(error) if error.is_transient() && look < MOST_AGAIN => {
                    tracing::debug!(%slot, %error, "listing the locks of a slot again");
                }
                told => return told,
            }
        }
        unreachable!("the last one returns")
    }

    async fn put_copies(&self, slot: Slot, preparing: &Marker, copies: &[SlotHold]) -> Result<bool> {
        if self.marker(slot).await?.as_ref() != Some(preparing) {
            return Ok(false);
        }
        for some in copies.chunks(MOST_COPIES) {
            if !self.put_some(slot, preparing, some).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn drop_copy(&self, _: Slot, copy: &SlotHold) -> Result<()> {
        let Some(label) = &copy.copy else { return Ok(()) };
        let names = self.names(&copy.key);
        let request = Request {
            script: &DROP_COPY,
            keys: of_queue(&names),
            arguments: vec![lock_value(copy.owner, copy.token), label.to_string()],
        };
        let asked = self.servers.ask_all(request);
        let dropped =
            self.servers.majority_of(asked, |_: &Response<u8>| Some(true), |rest| self.unfinished.hear(rest));
        self.reservations.watch_after(&names, dropped).await.map(drop)
    }
}

impl RedlockStore {
    /// Asks all servers to give the copy of a hold a lease, and counts their answers.
    async fn adopt_once(&self, claim: &Claim, epoch: Epoch) -> Answers {
        let request = Arc::new(Request {
            script: &ADOPT,
            keys: vec![self.names(claim.key()).lock().to_owned(), self.servers.names.memory.clone()],
            arguments: vec![
                claim.owner().to_string(),
                claim.ttl().as_millis().to_string(),
                epoch.to_string(),
                register_of(Slot::of(claim.key())),
            ],
        });
        // Sent like a claim, so that a later release or undo goes to each server where this request may still arrive.
        let ask = |(index, voter): (usize, &Arc<Voter>)| {
            let (voter, request) = (Arc::clone(voter), Arc::clone(&request));
            indexed(index, async move { voter.in_time(voter.claim(&request)).await })
        };
        let mut pending: Asked<Said> = self.servers.enumerated().map(ask).collect();
        let (mut answers, majority) = (self.markers.answers(), self.servers.majority());
        while let Some((index, reply)) = pending.next().await {
            answers.hear(index, reply);
            if answers.count("yes").max(answers.count("none")) >= majority {
                break;
            }
        }
        answers
    }
}

impl MovableLease for RedlockStore {
    async fn adopt(&self, claim: &Claim, epoch: Epoch) -> Result<bool> {
        let (slot, majority) = (Slot::of(claim.key()), self.servers.majority());
        let mut effect = Effect::None;
        for again in 1.. {
            let answers = self.adopt_once(claim, epoch).await;
            if answers.count("yes") >= majority {
                return Ok(true);
            }
            if answers.count("none") >= majority {
                return Ok(false);
            }
            let done = if answers.count("yes") > 0 { Effect::Possible } else { Effect::None };
            effect = answers.failures.iter().fold(effect.and(done), |effect, one| effect.and(one.effect()));
            let is_closed = answers.count("closed") > 0;
            if is_closed {
                // Reading the marker also teaches the servers that lag behind.
                let marker = self.marker(slot).await.map_err(|error| error.with_effect(effect))?;
                if marker.as_ref().and_then(Marker::open) != Some(epoch) {
                    return Err(NotOpen { slot, marker }.error(effect));
                }
            }
            if !is_closed || again == MOST_AGAIN {
                return Err(answers.unavailable(&self.servers).with_effect(effect));
            }
        }
        unreachable!("the last one returns")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_slots_stay_as_they_are() {
        let names = RedlockNames::by_slot(&Options::default()).unwrap();
        assert_eq!(names.of(&Key::new("orders/42").unwrap()).lock(), "lock:{redslot:df}:orders/42");
        assert_eq!([names.slots(), names.memory], ["lock:{redslot:", "lock:{redlock}#slots"]);
    }
}
