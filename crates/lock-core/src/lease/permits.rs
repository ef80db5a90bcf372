//! Exposes the permit queue of a [`LeaseStore`] with the locker's timeouts.

use std::sync::Arc;

use crate::{
    backend::{
        lease_store::LeaseStore,
        permit_queue::{PermitQueue, PermitWaiter, Semaphore, Ticket},
    },
    engine::{Engine, permit_waiter::EngineWaiter},
    error::Result,
    request::cleanups::Keys,
    util::future::BoxFuture,
};

impl<S: LeaseStore> PermitQueue for Arc<Engine<S>> {
    fn find<'a>(&'a self, semaphore: &'a Semaphore, ticket: Ticket) -> BoxFuture<'a, Result<Option<usize>>> {
        Box::pin(self.attempt(Keys::OfSemaphore(semaphore.name()), move || async move {
            self.check_can_acquire()?;
            let admitted = self.admit_attempt(semaphore.name()).await?;
            let index =
                admitted.record(self.with_timeout(queue_of(&self.store).find(semaphore, ticket)).await)?;
            self.retry_policy.record_success();
            Ok(index)
        }))
    }

    fn waiter<'a>(&'a self, semaphore: &'a Semaphore) -> Box<dyn PermitWaiter + 'a> {
        Box::new(EngineWaiter::new(self, queue_of(&self.store).waiter(semaphore)))
    }
}

fn queue_of(store: &impl LeaseStore) -> &dyn PermitQueue {
    store.permit_queue().expect("`Leased` only exposes a queue if its store has one")
}
