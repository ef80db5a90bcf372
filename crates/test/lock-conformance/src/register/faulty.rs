//! A register whose writes are delayed, duplicated or lost, and whose client has a wrong clock.

use std::{
    collections::{HashSet, VecDeque},
    future,
    sync::Arc,
    time::{Duration, SystemTime},
};

use lock_core::{
    Error, ErrorKind, FencingToken, Key, Result, backend::ReleaseListener, inspect::Capabilities,
};
use lock_register::{Page, Register, State, Versioned};
use parking_lot::Mutex;

/// What happens to one write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Fault {
    #[default]
    None,
    /// It fails, and is kept in [`Script::delayed`] for the test to deliver.
    Delay,
    /// It is delivered twice, and the client gets the second response.
    Duplicate,
    /// It is delivered, but never gets a response.
    LoseResponse,
    /// It fails without being delivered.
    Drop,
    /// It is delivered if it is the first write of a holder. Otherwise it fails without being delivered.
    DropUnlessAcquire,
}

/// The client's wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Clock {
    #[default]
    Correct,
    Ahead,
    Behind,
    Stopped,
}

const SKEW: Duration = Duration::from_secs(60 * 60);

/// The scheduled faults, and the requests that were sent.
pub(super) struct Script<V> {
    /// The faults of the next writes.
    pub(super) next: VecDeque<Fault>,
    /// The fault of all later writes.
    pub(super) then: Fault,
    pub(super) delayed: Option<(State, Option<V>)>,
    /// How long each response is delayed.
    pub(super) latency: Duration,
    pub(super) reads: usize,
    /// The response to each write that was delivered.
    pub(super) writes: Vec<Option<V>>,
    /// The holders of all writes so far.
    holders: HashSet<String>,
}

pub(super) struct FaultyRegister<R: Register> {
    inner: Arc<R>,
    /// Only changes the times that this client writes.
    clock: Clock,
    pub(super) script: Mutex<Script<R::Version>>,
}

impl<R: Register> FaultyRegister<R> {
    pub(super) fn new(inner: &Arc<R>, clock: Clock) -> Self {
        let script: Script<R::Version> = Script {
            next: VecDeque::new(),
            then: Fault::None,
            delayed: None,
            latency: Duration::ZERO,
            reads: 0,
            writes: Vec::new(),
            holders: HashSet::new(),
        };
        Self { inner: Arc::clone(inner), clock, script: Mutex::new(script) }
    }

    async fn delay_response(&self) {
        let latency: Duration = self.script.lock().latency;
        if !latency.is_zero() {
            tokio::time::sleep(latency).await; // why: this is the injected latency
        }
    }
}

impl<R: Register> Register for FaultyRegister<R> {
    type Version = R::Version;

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn read(&self, key: &Key) -> Result<Option<Versioned<R::Version>>> {
        self.script.lock().reads += 1;
        let record = self.inner.read(key).await;
        self.delay_response().await;
        record
    }

    async fn write(&self, state: &State, only_if: Option<&R::Version>) -> Result<Option<R::Version>> {
        let mut state = state.clone();
        state.stamp = match self.clock {
            Clock::Correct => state.stamp,
            Clock::Ahead => state.stamp + SKEW,
            Clock::Behind => state.stamp - SKEW,
            Clock::Stopped => SystemTime::UNIX_EPOCH + SKEW,
        };
        let fault: Fault = {
            let mut script = self.script.lock();
            let is_acquire = state.holder.clone().is_some_and(|holder| script.holders.insert(holder));
            let fault: Fault = match script.next.pop_front().unwrap_or(script.then) {
                Fault::DropUnlessAcquire if !is_acquire => Fault::Drop,
                fault => fault,
            };
            if fault == Fault::Delay {
                script.delayed = Some((state.clone(), only_if.cloned()));
            }
            fault
        };
        if matches!(fault, Fault::Delay | Fault::Drop) {
            return Err(Error::new(ErrorKind::Unavailable, "an injected fault"));
        }
        let mut written: Option<R::Version> = self.inner.write(&state, only_if).await?;
        match fault {
            Fault::Duplicate => written = self.inner.write(&state, only_if).await?,
            Fault::LoseResponse => future::pending().await,
            _ => {}
        }
        self.delay_response().await;
        self.script.lock().writes.push(written.clone());
        Ok(written)
    }

    async fn list(&self, after: Option<&str>) -> Result<Page<R::Version>> {
        self.inner.list(after).await
    }

    fn token(version: &R::Version) -> Option<FencingToken> {
        R::token(version)
    }

    fn listener(&self, key: &Key) -> Option<impl ReleaseListener> {
        self.inner.listener(key)
    }
}
