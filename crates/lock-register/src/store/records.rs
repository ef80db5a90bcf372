//! Reading and writing records, and remembering for how long each held key has been unchanged.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use lock_core::{
    Error, ErrorKind, FencingToken, Key, Result,
    backend::{BootInstant, Effect, ExpiringMap, run_in},
};
use tokio::runtime::Handle;

use crate::{
    protocol::record::State,
    register::{Page, Register},
    store::{
        grace::{Grace, Verb},
        limits::{Limits, Purpose},
    },
};

/// How many times an operation attempts a rejected write before it fails with [`too_many_conflicts`].
pub(crate) const MAX_ATTEMPTS: usize = 10;

pub(crate) fn too_many_conflicts() -> Error {
    let message = "the server keeps rejecting conditional writes to the lock record, although an earlier one may \
                         have taken effect; try again, and check whether another program is editing the record";
    Error::new(ErrorKind::Unavailable, message)
}

/// Marks the error of a read that follows a rejected write, of which an earlier copy may have succeeded.
pub(crate) fn with_possible_effect(error: Error) -> Error {
    error.with_effect(Effect::Possible)
}

/// Gives `state` the time and the nonce of a new write.
pub(super) fn stamped(state: State) -> State {
    State { stamp: SystemTime::now(), nonce: rand::random::<u64>(), ..state }
}

/// A key's record, as one response showed it.
pub(crate) struct Observation<R: Register> {
    pub(crate) state: State,
    /// `None` if the key has no record. Its state is then free.
    pub(crate) version: Option<R::Version>,
    /// When this response arrived.
    seen_at: BootInstant,
    /// When the first response with this version arrived. The write was sent before that.
    first_seen_at: BootInstant,
    /// When the last response with the previous version arrived.
    previous_seen_at: Option<BootInstant>,
}

impl<R: Register> Observation<R> {
    pub(crate) fn is_held_by(&self, id: &str) -> bool {
        self.state.holder.as_deref() == Some(id)
    }

    pub(crate) fn token(&self) -> Option<FencingToken> {
        self.state.token.or_else(|| R::token(self.version.as_ref()?))
    }

    /// Returns the time until the holder's lease has definitely expired, unless it was renewed after this observation.
    pub(crate) fn free_in(&self) -> Duration {
        self.first_seen_at.after(self.state.ttl).since(BootInstant::now())
    }

    /// Returns whether the holder seems to have stopped renewing. A wrong wall clock on either side looks the same,
    /// until this locker sees the record change.
    pub(crate) fn seems_abandoned(&self) -> bool {
        let ttl: Duration = self.state.ttl;
        let offset: Duration = self.state.stamp.elapsed().unwrap_or_else(|ahead| ahead.duration());
        offset > ttl && self.previous_seen_at.is_none_or(|seen_at| BootInstant::now().since(seen_at) > ttl)
    }
}

/// A register, together with the last observation of each held key.
///
/// Responses can arrive out of order, so a cached observation may be outdated. That only costs time, because every
/// write is conditional on the version of the observation that it is based on.
pub(crate) struct Records<R: Register> {
    pub(crate) register: Arc<R>,
    runtime: Handle,
    limits: Arc<Limits>,
    pub(super) grace: Grace,
    held: ExpiringMap<Key, Arc<Observation<R>>>,
}

impl<R: Register> Records<R> {
    pub(crate) fn new(register: R, runtime: Handle, request_timeout: Duration) -> Self {
        Self {
            register: Arc::new(register),
            runtime,
            limits: Arc::new(Limits::new(request_timeout)),
            grace: Grace::default(),
            held: ExpiringMap::default(),
        }
    }

    /// Returns the last observation of `key`, if the key was held then.
    pub(crate) fn last_held(&self, key: &Key) -> Option<Arc<Observation<R>>> {
        self.held.get(key)
    }

    pub(crate) async fn read(&self, key: &Key) -> Result<Arc<Observation<R>>> {
        self.read_for(Purpose::Other, key).await
    }

    pub(super) async fn read_for(&self, purpose: Purpose, key: &Key) -> Result<Arc<Observation<R>>> {
        let register = Arc::clone(&self.register);
        let owned_key = key.clone();
        let response = self.send(purpose, async move { register.read(&owned_key).await }).await;
        Ok(match self.grace.apply(key, Verb::Read, response, BootInstant::now())? {
            Some((state, version)) => self.observe(State { key: key.clone(), ..state }, Some(version)),
            None => self.observe(State::free(key.clone()), None),
        })
    }

    /// Replaces the record that `base` showed. `None` means that the condition failed, but an earlier copy of the
    /// request may still have succeeded.
    pub(crate) async fn write(
        &self,
        base: &Observation<R>,
        state: State,
    ) -> Result<Option<Arc<Observation<R>>>> {
        self.write_for(Purpose::Other, base, stamped(state)).await
    }

    /// Like [`write`](Self::write), but `state` must already be [`stamped`].
    pub(super) async fn write_for(
        &self,
        purpose: Purpose,
        base: &Observation<R>,
        state: State,
    ) -> Result<Option<Arc<Observation<R>>>> {
        let verb = if base.version.is_some() { Verb::Update } else { Verb::Create };
        let register = Arc::clone(&self.register);
        let only_if: Option<R::Version> = base.version.clone();
        let request = async move { Ok((register.write(&state, only_if.as_ref()).await?, state)) };
        let response = self.send(purpose, request).await;
        let (written, state) = self.grace.apply(&base.state.key, verb, response, BootInstant::now())?;
        Ok(written.map(|version| self.observe(state, Some(version))))
    }

    pub(crate) async fn list(&self, after: Option<&str>) -> Result<Page<R::Version>> {
        let register = Arc::clone(&self.register);
        let after: Option<String> = after.map(String::from);
        self.send(Purpose::Other, async move { register.list(after.as_deref()).await }).await
    }

    fn send<T: Send + 'static>(
        &self,
        purpose: Purpose,
        request: impl Future<Output = Result<T>> + Send + 'static,
    ) -> impl Future<Output = Result<T>> {
        let limits = Arc::clone(&self.limits);
        // Boxed because a request's future is large, and each enclosing future would store it again.
        let request = Box::pin(request);
        run_in(&self.runtime, async move { limits.run(purpose, request).await })
    }

    fn observe(&self, state: State, version: Option<R::Version>) -> Arc<Observation<R>> {
        let seen_at = BootInstant::now();
        let (first_seen_at, previous_seen_at): (BootInstant, Option<BootInstant>) =
            match self.held.get(&state.key) {
                Some(last) if last.version == version => (last.first_seen_at, last.previous_seen_at),
                last => (seen_at, last.map(|last| last.seen_at)),
            };
        let observation = Arc::new(Observation { state, version, seen_at, first_seen_at, previous_seen_at });
        let State { key, holder, ttl, .. } = &observation.state;
        match holder {
            Some(_) => {
                self.held.insert(key.clone(), Arc::clone(&observation), seen_at.after(ttl.saturating_mul(2)))
            }
            None => drop(self.held.remove(key)),
        }
        observation
    }
}
