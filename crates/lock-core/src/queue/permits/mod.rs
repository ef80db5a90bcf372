//! The [`PermitQueue`] of a backend with sessions.
//!
//! The servers only store records of the tickets and the held permits (`backend/permit_record.rs`). Each client works
//! out for itself which ticket should try which permit (`backend/permit_mirror.rs`). A caller that doesn't wait reads
//! the records once, and a locker with waiting callers watches them (`waiter.rs`).

pub(crate) mod offered;
mod waiter;

use rand::seq::IndexedRandom;

use crate::{
    backend::{
        permit_mirror::Records,
        permit_queue::{PermitQueue, PermitWaiter, Semaphore, Ticket, TicketState},
        queue_store::QueueStore,
    },
    engine::permit_waiter::EngineWaiter,
    error::{Error, Result},
    queue::{
        Queued,
        permits::waiter::{SessionWaiter, tickets_of},
    },
    request::cleanups::Keys,
    util::future::BoxFuture,
};

impl<Q: QueueStore> PermitQueue for Queued<Q> {
    fn find<'a>(&'a self, semaphore: &'a Semaphore, ticket: Ticket) -> BoxFuture<'a, Result<Option<usize>>> {
        Box::pin(self.engine.attempt(Keys::OfSemaphore(semaphore.name()), move || async move {
            self.engine.check_can_acquire()?;
            let store = tickets_of(self.store());
            let admitted = self.engine.admit_attempt(semaphore.name()).await?;
            let session = self.session(0).await.inspect_err(|_| admitted.record_failure())?;
            let read = self.engine.with_timeout(store.read(&session.subject().inner, semaphore)).await;
            let mut records = Records::new(Q::CAPABILITIES.max_permits);
            records.replace(admitted.record(read).map_err(Error::without_effect)?);
            self.engine.retry_policy.record_success();
            let (_, mut free) = records.assign(semaphore.count(), |_| false, |_| false);
            if free.len() > 1 {
                free.retain(|index| ticket.state != TicketState::Refused(*index));
            }
            // Random, because concurrent callers read the same records.
            Ok(free.choose(&mut rand::rng()).copied())
        }))
    }

    fn waiter<'a>(&'a self, semaphore: &'a Semaphore) -> Box<dyn PermitWaiter + 'a> {
        Box::new(EngineWaiter::new(&self.engine, Box::new(SessionWaiter::new(self, semaphore))))
    }
}
