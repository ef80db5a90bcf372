//! Reading and writing records, and remembering for how long each held key has been unchanged.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use lock_core::{
    Error, ErrorKind, FencingToken, Key, Result,
    backend::{BootInstant, Effect, ExpiringMap},
};
use tokio::runtime::Handle;

use crate::{
    protocol::record::State,
    register::{Page, Register},
    spawn::run_in,
};

/// How often one operation tries a write that is rejected, before it fails with [`keeps_changing`].
pub(crate) const MAX_ROUNDS: usize = 10;

pub(crate) fn keeps_changing() -> Error {
    let message: &str = "the server keeps rejecting conditional writes to the lock record, although an earlier one may \
                         have taken effect; try again, and check whether another program is editing the record";
    Error::new(ErrorKind::Unavailable, message)
}

/// Marks the error of a read that follows a rejected write, of which an earlier copy may have succeeded.
pub(crate) fn possible(error: Error) -> Error {
    error.with_effect(Effect::Possible)
}

/// A key's record, as one response showed it.
pub(crate) struct Sighting<R: Register> {
    pub(crate) state: State,
    /// `None` if the key has no record. Its state is then free.
    pub(crate) version: Option<R::Version>,
    /// When this response arrived.
    seen: BootInstant,
    /// When the first response with this version arrived. The write was sent before that.
    first_seen: BootInstant,
    /// When the last response with the previous version arrived.
    previous_seen: Option<BootInstant>,
}

impl<R: Register> Sighting<R> {
    pub(crate) fn is_held_by(&self, id: &str) -> bool {
        self.state.holder.as_deref() == Some(id)
    }

    pub(crate) fn token(&self) -> Option<FencingToken> {
        self.state.token.or_else(|| R::token(self.version.as_ref()?))
    }

    /// Returns the time until the holder's lease is certain to be over, unless it has been renewed since this sighting.
    pub(crate) fn free_in(&self) -> Duration {
        self.first_seen.after(self.state.ttl).since(BootInstant::now())
    }

    /// Returns whether the holder seems to have stopped renewing. A wrong wall clock on either side looks the same,
    /// until this locker sees the record change.
    pub(crate) fn seems_abandoned(&self) -> bool {
        let ttl: Duration = self.state.ttl;
        let offset: Duration = self.state.stamp.elapsed().unwrap_or_else(|ahead| ahead.duration());
        offset > ttl && self.previous_seen.is_none_or(|seen| BootInstant::now().since(seen) > ttl)
    }
}

/// A register, together with the last sighting of each held key.
///
/// Responses can arrive out of order, so a remembered sighting may be outdated. That only costs time, because every
/// write is conditional on the version of the sighting that it is based on.
pub(crate) struct Records<R: Register> {
    pub(crate) register: Arc<R>,
    runtime: Handle,
    held: ExpiringMap<Key, Arc<Sighting<R>>>,
}

impl<R: Register> Records<R> {
    pub(crate) fn new(register: R, runtime: Handle) -> Self {
        Self { register: Arc::new(register), runtime, held: ExpiringMap::default() }
    }

    /// Returns the last sighting of `key`, if the key was held then.
    pub(crate) fn last_held(&self, key: &Key) -> Option<Arc<Sighting<R>>> {
        self.held.get(key)
    }

    pub(crate) async fn read(&self, key: &Key) -> Result<Arc<Sighting<R>>> {
        let (register, owned): (Arc<R>, Key) = (Arc::clone(&self.register), key.clone());
        Ok(match run_in(&self.runtime, async move { register.read(&owned).await }).await? {
            Some((state, version)) => self.note(State { key: key.clone(), ..state }, Some(version)),
            None => self.note(State::free(key.clone()), None),
        })
    }

    /// Replaces the record that `base` showed. `None` means that the condition failed, but an earlier copy of the
    /// request may still have succeeded.
    pub(crate) async fn write(&self, base: &Sighting<R>, state: State) -> Result<Option<Arc<Sighting<R>>>> {
        let state: State = State { stamp: SystemTime::now(), nonce: rand::random::<u64>(), ..state };
        let (register, only_if): (Arc<R>, Option<R::Version>) =
            (Arc::clone(&self.register), base.version.clone());
        let request = async move { Ok((register.write(&state, only_if.as_ref()).await?, state)) };
        let (written, state): (Option<R::Version>, State) = run_in(&self.runtime, request).await?;
        Ok(written.map(|version| self.note(state, Some(version))))
    }

    pub(crate) async fn list(&self, after: Option<&str>) -> Result<Page<R::Version>> {
        let (register, after): (Arc<R>, Option<String>) =
            (Arc::clone(&self.register), after.map(String::from));
        run_in(&self.runtime, async move { register.list(after.as_deref()).await }).await
    }

    fn note(&self, state: State, version: Option<R::Version>) -> Arc<Sighting<R>> {
        let seen: BootInstant = BootInstant::now();
        let (first_seen, previous_seen): (BootInstant, Option<BootInstant>) = match self.held.get(&state.key)
        {
            Some(last) if last.version == version => (last.first_seen, last.previous_seen),
            last => (seen, last.map(|last| last.seen)),
        };
        let sighting: Arc<Sighting<R>> =
            Arc::new(Sighting { state, version, seen, first_seen, previous_seen });
        let State { key, holder, ttl, .. } = &sighting.state;
        match holder {
            Some(_) => {
                self.held.insert(key.clone(), Arc::clone(&sighting), seen.after(ttl.saturating_mul(2)))
            }
            None => drop(self.held.remove(key)),
        }
        sighting
    }
}
