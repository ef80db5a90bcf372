//! Shard migration on Redlock. Each slot's marker is a register whose value a majority agrees on, and a copied lock is
//! a vote without a TTL.

mod broadcast;
mod paxos;
pub(crate) mod proposer;
mod recovery;
mod scan;

use std::sync::Arc;

use futures_util::StreamExt;
use lock_core::{
    Error, Key, Locker, Options, Result,
    backend::{BootInstant, BoxFuture, Claim, Effect, Leased, LockerContext},
    movable::{Epoch, Marker, MovableLease, NotOpen, Slot, SlotHold, SlotStore},
};
use lock_redis_common::{Names, Prefix, Response, Target, lock_value, prefix_pattern};

use self::broadcast::{
    ACCEPT, DROP_COPY, LEARN, PREPARE, PUT_COPIES, REGISTERS, SCAN, SlotReply, SlotResponses,
};
use crate::{
    client::{
        Servers,
        fan_out::{FanOut, indexed},
        voter::Voter,
    },
    locker::RedlockLocker,
    protocol::{
        names::{RedlockNames, SHARDED_METADATA, lock_and_queue, register_of},
        scripts::{ACQUIRE, ADOPT, RELEASE_ORIGINAL, Request},
        value::encode_copy,
    },
    store::RedlockStore,
};

/// The maximum number of copied locks that one request writes.
const MAX_COPIES_PER_REQUEST: usize = 200;

/// The maximum number of attempts for a request that fails because servers lag behind.
const MAX_ATTEMPTS: usize = 3;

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
    #[doc(hidden)]
    pub async fn connect_movable<T>(
        targets: impl IntoIterator<Item = T>,
        options: Options,
        context: LockerContext,
    ) -> Result<Self>
    where
        T: TryInto<Target>,
        Error: From<T::Error>,
    {
        let targets = targets.into_iter().map(TryInto::try_into).collect::<Result<Vec<Target>, _>>()?;
        let names = RedlockNames::by_slot(&options)?;
        let store =
            RedlockStore::connect(targets, names, &options, &context, Some(fields_to_restore)).await?;
        Ok(Self(Locker::new(Leased::movable(store, &options, context)?)))
    }
}

impl RedlockNames {
    /// Creates the names for sharded locks: `<prefix>:{redslot:<slot>}:<key>`. These share no data with unsharded
    /// locks, so a server may be able to vote for one kind but not for the other.
    fn by_slot(options: &Options) -> Result<Self> {
        Ok(Self {
            prefix: Prefix::new(options.prefix())?.marked("redslot:").by_slot(),
            metadata: format!("{}:{{redlock}}#{SHARDED_METADATA}", options.prefix()),
            guarded_scripts: vec![
                &ACQUIRE,
                &PREPARE,
                &ACCEPT,
                &LEARN,
                &REGISTERS,
                &SCAN,
                &PUT_COPIES,
                &ADOPT,
            ],
            v0_prefixes: Vec::new(),
        })
    }

    /// Returns the prefix that the lock names of all slots have in common.
    fn slots_prefix(&self) -> String {
        let first = self.prefix.slot(Slot::default());
        first[..first.len() - "00}:".len()].to_owned()
    }
}

fn fields_to_restore(servers: &Servers) -> BoxFuture<'_, Result<Vec<String>>> {
    Box::pin(recovery::fields_to_restore(servers))
}

impl RedlockStore {
    /// Writes some copies to a majority of the servers. Returns `false` if the slot is not being prepared.
    async fn put_chunk(&self, slot: Slot, preparing: &Marker, copies: &[SlotHold]) -> Result<bool> {
        let epoch = preparing.epoch();
        let mut keys = vec![self.servers.names.metadata.clone()];
        let mut arguments = vec![register_of(slot), preparing.to_string()];
        for copy in copies {
            if let Some(value) = encode_copy(copy, epoch) {
                keys.push(self.names(&copy.key).lock().to_owned());
                arguments.push(value);
            }
        }
        let majority = self.servers.majority();
        for attempt in 1.. {
            let mut responses = self.markers.responses();
            let sent = BootInstant::now();
            let request = Request { script: &PUT_COPIES, keys: keys.clone(), arguments: arguments.clone() };
            let on_response = |index, reply| {
                responses.record(index, reply);
                responses.count("yes") >= majority
            };
            let is_stored = self.servers.broadcast_until(request, on_response).await;
            // A server that stored the copies too long ago may since have lost them and regained its vote.
            if BootInstant::now().since(sent) > self.servers.request_timeout {
                return Err(Error::no_response(self.servers.request_timeout));
            }
            if is_stored {
                return Ok(true);
            }
            // Reading the marker also updates the servers that lag behind.
            if self.markers.read(slot).await?.as_ref() != Some(preparing) {
                return Ok(false);
            }
            if responses.count("closed") == 0 || attempt == MAX_ATTEMPTS {
                return Err(responses.unavailable(&self.servers));
            }
        }
        unreachable!("the last attempt always returns")
    }
}

impl SlotStore for RedlockStore {
    async fn identity(&self) -> Result<String> {
        let id = self.markers.identity().await?;
        Ok(format!("Redis servers {id}, prefix {}", self.servers.names.slots_prefix()))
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
        let filter = match key {
            Some(key) => [self.names(key).lock(), "name"].map(str::to_owned),
            None => [prefix_pattern(&prefix), "all".to_owned()],
        };
        for attempt in 1.. {
            // A retry waits for all servers, because the slowest may decide which of two claims holds a lock.
            let responses = self.markers.responses();
            let listings =
                scan::list_locks(&self.servers, filter.clone(), agreed.as_ref(), attempt > 1, responses)
                    .await?;
            match scan::holds(self.servers.voters.len(), &prefix, &listings, marker.as_ref()) {
                Err(error) if error.is_transient() && attempt < MAX_ATTEMPTS => {
                    tracing::debug!(%slot, %error, "listing the locks of a slot again");
                }
                result => return result,
            }
        }
        unreachable!("the last attempt always returns")
    }

    async fn put_copies(&self, slot: Slot, preparing: &Marker, copies: &[SlotHold]) -> Result<bool> {
        if self.marker(slot).await?.as_ref() != Some(preparing) {
            return Ok(false);
        }
        for chunk in copies.chunks(MAX_COPIES_PER_REQUEST) {
            if !self.put_chunk(slot, preparing, chunk).await? {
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
            keys: lock_and_queue(&names),
            arguments: vec![lock_value(copy.owner, copy.token), label.to_string()],
        };
        self.delete_on_majority(&names, request).await
    }
}

impl RedlockStore {
    /// Releases the lock of `claim`, which its holder has adopted on another cluster in `epoch`.
    pub(crate) async fn release_original(&self, claim: &Claim, epoch: Epoch) -> Result<()> {
        self.stragglers.stop_votes(claim);
        let names = self.names(claim.key());
        let request = Request {
            script: &RELEASE_ORIGINAL,
            keys: [names.lock(), names.queue(), &self.servers.names.metadata].map(str::to_owned).into(),
            arguments: vec![epoch.to_string(), claim.owner().to_string(), register_of(Slot::of(claim.key()))],
        };
        self.delete_on_majority(&names, request).await
    }

    /// Sends a request that deletes a lock to all servers, and waits until a majority has run it.
    async fn delete_on_majority(&self, names: &Names, request: Request) -> Result<()> {
        let pending = self.servers.broadcast(request);
        let deleted = self.servers.majority_of(
            pending,
            |_: &Response<u8>| Some(true),
            |rest| self.stragglers.finish(rest),
        );
        self.reservations.watch_after(names, deleted).await.map(drop)
    }

    /// Requests a lease for a copied lock from all servers, and collects their responses.
    async fn adopt_once(&self, claim: &Claim, epoch: Epoch) -> SlotResponses {
        let request = Arc::new(Request {
            script: &ADOPT,
            keys: vec![self.names(claim.key()).lock().to_owned(), self.servers.names.metadata.clone()],
            arguments: vec![
                claim.owner().to_string(),
                claim.ttl().as_millis().to_string(),
                epoch.to_string(),
                register_of(Slot::of(claim.key())),
            ],
        });
        // Send this as a vote request, so that a later release or cleanup follows it wherever it may still arrive.
        let send = |(index, voter): (usize, &Arc<Voter>)| {
            let voter = Arc::clone(voter);
            let request = Arc::clone(&request);
            indexed(index, async move { voter.with_timeout(voter.request_vote(&request)).await })
        };
        let mut pending: FanOut<SlotReply> = self.servers.enumerated().map(send).collect();
        let mut responses = self.markers.responses();
        let majority = self.servers.majority();
        while let Some((index, reply)) = pending.next().await {
            responses.record(index, reply);
            if responses.count("yes").max(responses.count("none")) >= majority {
                break;
            }
        }
        responses
    }
}

impl MovableLease for RedlockStore {
    async fn adopt(&self, claim: &Claim, epoch: Epoch) -> Result<bool> {
        let slot = Slot::of(claim.key());
        let majority = self.servers.majority();
        let mut effect = Effect::None;
        for attempt in 1.. {
            let responses = self.adopt_once(claim, epoch).await;
            if responses.count("yes") >= majority {
                return Ok(true);
            }
            if responses.count("none") >= majority {
                return Ok(false);
            }
            let attempt_effect = if responses.count("yes") > 0 { Effect::Possible } else { Effect::None };
            effect = responses
                .failures
                .iter()
                .fold(effect.and(attempt_effect), |effect, failure| effect.and(failure.effect()));
            let is_closed = responses.count("closed") > 0;
            if is_closed {
                // Reading the marker also updates the servers that lag behind.
                let marker = self.marker(slot).await.map_err(|error| error.with_effect(effect))?;
                if marker.as_ref().and_then(Marker::open) != Some(epoch) {
                    return Err(NotOpen { slot, marker }.error(effect));
                }
            }
            if !is_closed || attempt == MAX_ATTEMPTS {
                return Err(responses.unavailable(&self.servers).with_effect(effect));
            }
        }
        unreachable!("the last attempt always returns")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sharded_key_names_are_stable() {
        let names = RedlockNames::by_slot(&Options::default()).unwrap();
        assert_eq!(names.of(&Key::new("orders/42").unwrap()).lock(), "lock:{redslot:df}:orders/42");
        assert_eq!([names.slots_prefix(), names.metadata], ["lock:{redslot:", "lock:{redlock}#slots"]);
    }
}
