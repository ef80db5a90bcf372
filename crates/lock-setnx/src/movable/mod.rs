//! Shard migration. Each marker is a Redis key, and each copy of a held lock is a key without a TTL.

pub(crate) mod scripts;

use lock_core::{
    Error, ErrorKind, Key, Locker, Options, Result,
    backend::{Claim, Effect, Leased, LockerContext},
    movable::{CopyLabel, Epoch, Marker, MovableLease, NotOpen, Slot, SlotHold, SlotStore},
};
use lock_redis_common::{
    HOLDERS, Prefix, READ, Response, Script, Target, lock_value, parse_lock_value, prefix_pattern,
};
use rand::RngExt;

use self::scripts::{
    ADOPT, CHANGE_MARKER, CLUSTER_ID, DROP_COPY, PUT_COPIES, RELEASE_ORIGINAL, guarded, prepare,
};
use crate::{
    error,
    locker::SetnxLocker,
    protocol::{
        response::parse_marker,
        scripts::ACQUIRE,
        slot_names::{identity_key, sharded},
    },
    store::SetnxStore,
};

/// The maximum number of copies that one script writes, because a script blocks all other requests.
const MAX_COPIES: usize = 500;

impl SetnxLocker {
    /// Connects like [`connect`](Self::connect), but to one shard of a sharded lock space. A key is granted only while
    /// its shard slot is open here. Applications use `lock-sharded` instead of calling this.
    ///
    /// # Errors
    ///
    /// The same as for [`connect`](Self::connect). Also returns [`ErrorKind::Unsupported`] if the target uses Sentinel
    /// or Redis Cluster, because they can fail over to a server with outdated slot markers.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    #[doc(hidden)]
    pub async fn connect_movable<T>(target: T, options: Options, context: LockerContext) -> Result<Self>
    where
        T: TryInto<Target>,
        Error: From<T::Error>,
    {
        let target = target.try_into()?;
        options.reject_offline_start("lock-sharded")?;
        if !target.is_one_server() {
            let message = "sharding requires a single Redis server, because after a Sentinel or cluster \
                           failover the new primary could grant locks in slots that were migrated away";
            return Err(Error::new(ErrorKind::Unsupported, message).without_effect());
        }
        let prefix = sharded(Prefix::new(options.prefix())?);
        let acquire = guarded(&ACQUIRE, &prefix);
        let prepare = |node| prepare(node, &prefix);
        // A release doesn't check whether the key's slot is open, so it must not grant the key.
        let options = options.with_direct_handoff(false);
        let store = SetnxStore::connect(target, &options, &context, prefix.clone(), acquire, prepare).await?;
        Ok(Self(Locker::new(Leased::movable(store, &options, context)?)))
    }
}

/// Parses the value of a lock: `<owner ID>:<number>@<epoch>`, then `=` and the label if it is a copy, and then `+` if
/// there are waiters.
fn parse_hold(key: Key, value: &str) -> Option<SlotHold> {
    let value = value.trim_end_matches('+');
    let (hold, label) = value.split_once('=').map_or((value, None), |(hold, label)| (hold, Some(label)));
    let (owner, token) = parse_lock_value(hold)?;
    let copy = match label {
        Some(label) => Some(CopyLabel::parse(label)?),
        None => None,
    };
    Some(SlotHold { key, owner, token, copy })
}

/// Returns the value that [`parse_hold`] reads, without a `+`.
fn hold_value(hold: &SlotHold) -> String {
    let label = hold.copy.as_ref().map_or_else(String::new, |label| format!("={label}"));
    format!("{}{label}", lock_value(hold.owner, hold.token))
}

impl SetnxStore {
    /// Runs a script, but only after a handshake has checked that the server hasn't reverted to older data.
    async fn run_guarded<T: lock_redis_common::redis::FromRedisValue>(
        &self,
        script: &Script,
        keys: &[&str],
        arguments: &[&str],
    ) -> Result<T> {
        Ok(self.node.run::<T>(&guarded(script, &self.prefix), keys, arguments).await?.value)
    }

    /// Releases the lock of `claim`, which its holder has adopted on another cluster in `epoch`.
    pub(crate) async fn release_original(&self, claim: &Claim, epoch: Epoch) -> Result<()> {
        let names = self.names(claim.key());
        let keys = [names.lock(), names.queue(), &self.prefix.marker(Slot::of(claim.key()))];
        let arguments = [&*epoch.to_string(), &claim.owner().hex()];
        let release = self.node.run::<u8>(&RELEASE_ORIGINAL, &keys, &arguments);
        self.reservations.watch_after(&names, release).await.map(drop)
    }

    fn hold_or_error(&self, name: &str, key: Option<Key>, value: &str) -> Result<SlotHold> {
        key.and_then(|key| parse_hold(key, value)).ok_or_else(|| {
            let message = format!(
                "the value of {name:?} is not a lock; check whether another application uses the same prefix"
            );
            Error::new(ErrorKind::UnsafeConfig, message).with_server(self.node.server())
        })
    }
}

impl SlotStore for SetnxStore {
    async fn identity(&self) -> Result<String> {
        let name = identity_key(&self.prefix);
        let fresh = format!("{:032x}", rand::rng().random::<u128>());
        let identity = self.node.run::<String>(&CLUSTER_ID, &[&name], &[&fresh]).await?.value;
        Ok(format!("Redis {identity}, {name}"))
    }

    async fn markers(&self) -> Result<Vec<(Slot, Marker)>> {
        let names: Vec<_> = Slot::all().map(|slot| self.prefix.marker(slot)).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        let found: Vec<Option<String>> = self.run_guarded(&READ, &names, &[]).await?;
        let read = |(slot, text): (_, Option<String>)| text.map(|text| Ok((slot, text.parse()?)));
        Slot::all().zip(found).filter_map(read).collect()
    }

    async fn marker(&self, slot: Slot) -> Result<Option<Marker>> {
        let found: Vec<Option<String>> = self.run_guarded(&READ, &[&self.prefix.marker(slot)], &[]).await?;
        found.into_iter().flatten().next().map(|text| text.parse()).transpose()
    }

    async fn change_marker(&self, slot: Slot, from: Option<&Marker>, to: &Marker) -> Result<bool> {
        let from = from.map_or_else(String::new, Marker::to_string);
        self.run_guarded(&CHANGE_MARKER, &[&self.prefix.marker(slot)], &[&from, &to.to_string()]).await
    }

    async fn holds(&self, slot: Slot, key: Option<&Key>) -> Result<Vec<SlotHold>> {
        if let Some(key) = key {
            let names = self.names(key);
            let found: Vec<Option<String>> = self.run_guarded(&READ, &[names.lock()], &[]).await?;
            let held = found.into_iter().flatten().filter(|value| value.as_bytes().get(32) == Some(&b':'));
            return held.map(|value| self.hold_or_error(names.lock(), Some(key.clone()), &value)).collect();
        }
        let stem = self.prefix.slot(slot);
        let pattern = prefix_pattern(&stem);
        let mut cursor = "0".to_owned();
        let mut holds = std::collections::HashMap::new();
        loop {
            let response: Vec<String> =
                self.run_guarded(&HOLDERS, &[&self.prefix.marker(slot)], &[&pattern, &cursor]).await?;
            let [next, _, found @ ..] = response.as_slice() else {
                return Err(error::unexpected_response(self.node.server(), "the response is empty"));
            };
            for lock in found.chunks_exact(4) {
                let key = lock[0].strip_prefix(&stem).and_then(Key::from_percent_encoded);
                // `SCAN` may return a lock twice, and then the last value counts.
                holds.insert(lock[0].clone(), self.hold_or_error(&lock[0], key, &lock[1])?);
            }
            if next == "0" {
                return Ok(holds.into_values().collect());
            }
            cursor.clone_from(next);
        }
    }

    async fn put_copies(&self, slot: Slot, preparing: &Marker, copies: &[SlotHold]) -> Result<bool> {
        let marker = self.prefix.marker(slot);
        let preparing = preparing.to_string();
        for chunk in copies.chunks(MAX_COPIES) {
            let names: Vec<_> = chunk.iter().map(|copy| self.names(&copy.key)).collect();
            let values: Vec<_> = chunk.iter().map(hold_value).collect();
            let keys: Vec<_> = [&*marker].into_iter().chain(names.iter().map(|names| names.lock())).collect();
            let arguments: Vec<_> =
                [&*preparing].into_iter().chain(values.iter().map(String::as_str)).collect();
            if !self.run_guarded::<bool>(&PUT_COPIES, &keys, &arguments).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn drop_copy(&self, _: Slot, copy: &SlotHold) -> Result<()> {
        let names = self.names(&copy.key);
        let keys = [names.lock(), names.queue()];
        self.reservations
            .watch_after(&names, self.node.run::<u8>(&DROP_COPY, &keys, &[&hold_value(copy)]))
            .await?;
        Ok(())
    }
}

impl MovableLease for SetnxStore {
    async fn adopt(&self, claim: &Claim, epoch: Epoch) -> Result<bool> {
        let names = self.names(claim.key());
        let slot = Slot::of(claim.key());
        let marker = self.prefix.marker(slot);
        let open = Marker::Open { epoch }.to_string();
        let arguments = [&*claim.owner().hex(), &self.ttl, &open];
        let script = guarded(&ADOPT, &self.prefix);
        let keys = [names.lock(), &marker];
        let Response { value: (outcome, found), repeated } =
            self.node.run::<(u8, String)>(&script, &keys, &arguments).await?;
        if outcome < 2 {
            return Ok(outcome == 1);
        }
        let marker = parse_marker(&found)?;
        let effect = if repeated { Effect::Possible } else { Effect::None };
        Err(NotOpen { slot, marker }.error(effect))
    }
}
