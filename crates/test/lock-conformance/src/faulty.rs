//! A store that simulates network faults: requests are delayed, get lost, or fail after the server has executed them.

use std::{
    future::{self, Future},
    sync::Arc,
    time::Duration,
};

use lock_core::{
    Error, ErrorKind, Result,
    backend::{AcquireReply, Claim, LeaseStore, Released, Renewal},
    inspect::Capabilities,
};
use parking_lot::Mutex;
use tokio::{sync::RwLock, time};

use crate::MemoryStore;

/// A fault that is injected into one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request arrives after this delay, even if the caller has abandoned it by then.
    Delay(Duration),
    /// The request never arrives, and fails immediately.
    Error,
    /// The request never arrives, and the caller never gets a response.
    Hang,
    /// The server executes the request, but the caller gets an error.
    LoseReply,
}

/// A kind of request, named after the method of [`LeaseStore`] that sends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// An acquire.
    Acquire,
    /// A renewal.
    Renew,
    /// A release.
    Release,
    /// An undo.
    Undo,
}

/// The faults that are scheduled for future requests. Clones share the schedule.
#[derive(Clone, Debug, Default)]
pub struct Faults(Arc<Mutex<Vec<(Operation, Fault, usize)>>>);

impl Faults {
    /// Schedules `fault` for `count` requests of this kind, after the faults that are already scheduled.
    pub fn next(&self, operation: Operation, fault: Fault, count: usize) {
        self.0.lock().push((operation, fault, count));
    }

    fn take(&self, operation: Operation) -> Option<Fault> {
        let mut scheduled = self.0.lock();
        let (_, fault, count) =
            scheduled.iter_mut().find(|(kind, _, count)| *kind == operation && *count > 0)?;
        *count -= 1;
        Some(*fault)
    }
}

/// A [`MemoryStore`] whose requests suffer [`Faults`].
///
/// Each request runs in its own task, so once it is sent, it arrives even if its caller is cancelled. An undo arrives
/// after all requests that are in flight, as it is required to.
#[derive(Debug)]
pub struct FaultyStore {
    store: Arc<MemoryStore>,
    faults: Faults,
    /// Every request holds a read lock while it is in flight.
    in_flight: Arc<RwLock<()>>,
}

impl FaultyStore {
    /// Puts `faults` between `store` and its callers.
    #[must_use]
    pub fn new(store: MemoryStore, faults: &Faults) -> Self {
        Self { store: Arc::new(store), faults: faults.clone(), in_flight: Arc::default() }
    }

    async fn send<T: Send + 'static, F: Future<Output = Result<T>> + Send>(
        &self,
        operation: Operation,
        claim: &Claim,
        request: impl FnOnce(Arc<MemoryStore>, Claim) -> F + Send + 'static,
    ) -> Result<T> {
        let fault = self.faults.take(operation);
        let lost = || Err(Error::new(ErrorKind::Unavailable, "an injected fault"));
        match fault {
            Some(Fault::Error) => return lost(),
            Some(Fault::Hang) => return future::pending().await,
            _ => {}
        }
        let in_flight = Arc::clone(&self.in_flight).read_owned().await;
        let (store, claim) = (Arc::clone(&self.store), claim.clone());
        let response = tokio::spawn(async move {
            let _in_flight = in_flight;
            if let Some(Fault::Delay(time)) = fault {
                time::sleep(time).await;
            }
            request(store, claim).await
        });
        let response = response.await.expect("a store does not panic");
        if fault == Some(Fault::LoseReply) { lost() } else { response }
    }
}

impl LeaseStore for FaultyStore {
    fn capabilities(&self) -> Capabilities {
        self.store.capabilities()
    }

    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        self.send(Operation::Acquire, claim, |store, claim| async move { store.acquire(&claim).await }).await
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal> {
        self.send(Operation::Renew, claim, |store, claim| async move { store.renew(&claim).await }).await
    }

    async fn release(&self, claim: &Claim) -> Result<Released> {
        self.send(Operation::Release, claim, |store, claim| async move { store.release(&claim).await }).await
    }

    async fn undo(&self, claim: &Claim, _: impl FnMut() + Send) -> Result<()> {
        drop(self.in_flight.write().await);
        self.send(Operation::Undo, claim, |store, claim| async move { store.undo(&claim, || ()).await }).await
    }

    async fn verify(&self, claim: &Claim) -> Result<bool> {
        self.store.verify(claim).await
    }
}
