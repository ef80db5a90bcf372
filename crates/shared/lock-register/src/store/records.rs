//! Reading and writing records, and remembering what they have shown.

use std::{
    convert::Infallible,
    future,
    sync::Arc,
    time::{Duration, SystemTime},
};

use lock_core::{
    __private::ExpiringMap,
    Error, ErrorKind, Key, Result,
    backend::{BootInstant, Effect, restart_timeout, run_in},
};
use tokio::{runtime::Handle, time};

use crate::{
    protocol::record::State,
    register::{Page, Register},
    store::{
        grace::{Grace, Verb},
        limits::{Limits, Purpose},
        observation::{Observation, Origin},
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

/// A register, together with the last observation of each key that was held or has a run history.
///
/// Responses can arrive out of order, so a cached observation may be outdated. That only costs time, because every
/// write is conditional on the version of the observation that it is based on.
pub(crate) struct Records<R: Register> {
    pub(crate) register: Arc<R>,
    runtime: Handle,
    limits: Arc<Limits>,
    pub(super) grace: Grace,
    request_timeout: Duration,
    known: ExpiringMap<Key, Arc<Observation<R>>>,
}

impl<R: Register> Records<R> {
    pub(crate) fn new(register: R, runtime: Handle, request_timeout: Duration) -> Self {
        Self {
            register: Arc::new(register),
            runtime,
            limits: Arc::new(Limits::new(request_timeout)),
            grace: Grace::default(),
            request_timeout,
            known: ExpiringMap::default(),
        }
    }

    /// Returns the last observation of `key`, if the key was held then.
    pub(crate) fn last_held(&self, key: &Key) -> Option<Arc<Observation<R>>> {
        self.known.get(key).filter(|known| known.state.holder.is_some())
    }

    pub(crate) async fn read(&self, key: &Key) -> Result<Arc<Observation<R>>> {
        self.read_for(Purpose::Other, key).await
    }

    pub(super) async fn read_for(&self, purpose: Purpose, key: &Key) -> Result<Arc<Observation<R>>> {
        let register = Arc::clone(&self.register);
        let owned_key = key.clone();
        // A response that arrives during the read may be newer than the read's, so it is no evidence of a loss.
        let known: Option<Arc<Observation<R>>> = self.known.get(key);
        let response = self.send(purpose, async move { register.read(&owned_key).await }).await;
        let (state, version) = match self.grace.apply(key, Verb::Read, response, BootInstant::now())? {
            Some((state, version)) => (State { key: key.clone(), ..state }, Some(version)),
            None => (State::free(key.clone()), None),
        };
        let Some(known) = known.filter(|known| known.is_missing_from(&state, version.as_ref())) else {
            return Ok(self.observe(state, version, Origin::Store));
        };
        // A holder logs the loss of its lock instead.
        if known.origin == Origin::Store && purpose != Purpose::Renewal {
            tracing::warn!(
                ?key,
                "the lock record was deleted or replaced by an older one; this locker keeps its run history and \
                 waits for its last holder, but a new client can acquire the lock immediately"
            );
        }
        let (state, origin) = known.restored_over(state);
        Ok(self.observe(state, version, origin))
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
        let response = tokio::select! {
            biased;
            response = self.send(purpose, request) => response,
            // A renewal stays in flight after its timeout anyway.
            never = self.extend_timeout(base), if purpose == Purpose::Other => match never {},
        };
        let (written, state) = self.grace.apply(&base.state.key, verb, response, BootInstant::now())?;
        Ok(written.map(|version| self.observe(state, Some(version), Origin::Store)))
    }

    /// Gives a slow write on `base` three request timeouts, provided that the server still responds to a read.
    ///
    /// An admission webhook that is down delays every write of a Lease by seconds, so a retry would time out too.
    async fn extend_timeout(&self, base: &Observation<R>) -> Infallible {
        time::sleep(self.request_timeout / 2).await;
        if self.read(&base.state.key).await.is_ok_and(|record| record.version == base.version) {
            for _ in 0..3 {
                time::sleep(self.request_timeout / 2).await;
                restart_timeout();
            }
        }
        future::pending().await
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

    fn observe(&self, state: State, version: Option<R::Version>, origin: Origin) -> Arc<Observation<R>> {
        let previous: Option<Arc<Observation<R>>> = self.last_held(&state.key);
        let observation = Arc::new(Observation::new(state, version, origin, previous.as_deref()));
        let State { key, holder, ttl, runs, .. } = &observation.state;
        if holder.is_some() || !runs.is_empty() {
            let keep_until = BootInstant::now().after(ttl.saturating_mul(2));
            self.known.insert(key.clone(), Arc::clone(&observation), keep_until);
        } else {
            self.known.remove(key);
        }
        observation
    }
}
