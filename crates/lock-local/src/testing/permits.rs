//! The permit queue of the local backend, with simulated requests and a separate `close` for each client.

use lock_core::{
    Result,
    backend::{BoxFuture, PermitOffer, PermitQueue, PermitWaiter, Semaphore, Ticket},
};

use crate::testing::TestBackend;

impl PermitQueue for TestBackend {
    fn find<'a>(&'a self, semaphore: &'a Semaphore, ticket: Ticket) -> BoxFuture<'a, Result<Option<usize>>> {
        Box::pin(async move {
            self.check_open()?;
            let found = self.servers.locks.find(semaphore, ticket).await?;
            // Otherwise, the attempt to lock the permit simulates the request.
            if found.is_none() {
                self.simulate_request(semaphore.name()).await?;
            }
            Ok(found)
        })
    }

    fn waiter<'a>(&'a self, semaphore: &'a Semaphore) -> Box<dyn PermitWaiter + 'a> {
        Box::new(Waiter { client: self, inner: self.servers.locks.waiter(semaphore) })
    }
}

struct Waiter<'a> {
    client: &'a TestBackend,
    inner: Box<dyn PermitWaiter + 'a>,
}

impl PermitWaiter for Waiter<'_> {
    fn update<'a>(&'a self, tickets: &'a [Ticket]) -> BoxFuture<'a, Result<Vec<PermitOffer>>> {
        Box::pin(self.client.until_closed(self.inner.update(tickets)))
    }

    fn offers(&self) -> BoxFuture<'_, Result<Vec<PermitOffer>>> {
        Box::pin(self.client.until_closed(self.inner.offers()))
    }
}
