//! Listing holders and breaking locks.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use lock_core::{
    Evict, FencingToken, Key, Result,
    backend::Inspect,
    inspect::{Eviction, HolderPage, LockHolder},
};

use crate::{
    protocol::record::State,
    register::Register,
    store::{
        observation::{Observation, Origin},
        records::{MAX_ATTEMPTS, Records, too_many_conflicts, with_possible_effect},
    },
};

fn holder_of(state: &State, token: Option<FencingToken>) -> Option<LockHolder> {
    // The ID of another program is arbitrary text, and is shown on terminals.
    let id: String = state.holder.as_ref()?.replace(char::is_control, " ");
    let mut holder = LockHolder::new(state.key.clone(), token.unwrap_or(FencingToken::new(0)), id);
    let age: Duration = SystemTime::now().duration_since(state.stamp).unwrap_or_default();
    // Nothing happens at zero, but only this shows that the holder has stopped renewing.
    holder.free_in = Some(state.ttl.saturating_sub(age));
    holder.since = state.since;
    holder.identity = state.identity.clone();
    holder.is_evicted = holder.id == holder.placeholder_owner();
    Some(holder)
}

impl<R: Register> Inspect for Records<R> {
    async fn holder(&self, key: &Key) -> Result<Option<LockHolder>> {
        let record: Arc<Observation<R>> = self.read(key).await?;
        Ok(holder_of(&record.state, record.token()).filter(|_| record.origin != Origin::Memory))
    }

    async fn holders(&self, _: &str, after: Option<&str>) -> Result<HolderPage> {
        let (records, next) = self.list(after).await?;
        let holders =
            records.iter().filter_map(|(state, version)| holder_of(state, state.token.or(R::token(version))));
        Ok(HolderPage::new(holders.collect(), next))
    }

    async fn evict(&self, holder: &LockHolder, how: Evict, eviction: &Eviction) -> Result<bool> {
        let mut record: Arc<Observation<R>> = self.read(&holder.key).await?;
        for _ in 0..MAX_ATTEMPTS {
            if holder_of(&record.state, None).is_none_or(|current| current.id != holder.id) {
                return Ok(false);
            }
            let state =
                State { token: record.token(), eviction: Some(eviction.clone()), ..record.state.clone() };
            let state = match how {
                Evict::ToldFirst => state.with_placeholder(),
                Evict::AtOnce => state.freed(),
            };
            if self.write(&record, state).await?.is_some() {
                return Ok(true);
            }
            record = self.read(&holder.key).await.map_err(with_possible_effect)?;
            // An earlier copy of the write has succeeded.
            if record.state.eviction.as_ref() == Some(eviction) && !record.is_held_by(&holder.id) {
                return Ok(true);
            }
        }
        Err(too_many_conflicts())
    }

    async fn eviction(&self, key: &Key) -> Result<Option<Eviction>> {
        Ok(self.read(key).await?.state.recent_eviction())
    }
}
