//! Adds timeouts, retries and closing to a store's [`PermitWaiter`].

use std::{sync::Arc, time::Duration};

use tokio::time;

use crate::{
    backend::permit_queue::{PermitOffer, PermitWaiter, Ticket},
    engine::{Engine, ExpectedUndo, HoldStore},
    error::Result,
    guard::BoxFuture,
    util::clock::BootInstant,
};

/// The longest delay before a failed update is retried.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct EngineWaiter<'a, S: HoldStore> {
    engine: &'a Engine<S>,
    inner: Box<dyn PermitWaiter + 'a>,
    /// Makes `close` wait until the tickets have been removed.
    _expected_undo: ExpectedUndo<S>,
}

impl<'a, S: HoldStore> EngineWaiter<'a, S> {
    pub(crate) fn new(engine: &'a Arc<Engine<S>>, inner: Box<dyn PermitWaiter + 'a>) -> Self {
        Self { engine, inner, _expected_undo: engine.expect_undo() }
    }
}

impl<S: HoldStore> PermitWaiter for EngineWaiter<'_, S> {
    /// Retries transient errors for one TTL, like a caller that waits for a lock.
    fn update<'a>(&'a self, tickets: &'a [Ticket]) -> BoxFuture<'a, Result<Vec<PermitOffer>>> {
        Box::pin(async move {
            let ttl = self.engine.timing.ttl();
            let deadline = BootInstant::now().after(ttl);
            let mut delay = Duration::from_millis(10);
            loop {
                if tickets.iter().any(Ticket::is_active) {
                    self.engine.check_can_acquire()?;
                }
                match self.engine.with_timeout(self.inner.update(tickets)).await {
                    Err(error) if error.is_transient() && BootInstant::now() < deadline => {
                        tracing::debug!(%error, "cannot update the queue of a semaphore; retrying");
                    }
                    result => return result,
                }
                time::sleep(delay).await;
                delay = (delay * 2).min(ttl / 10).min(MAX_RETRY_DELAY);
            }
        })
    }

    fn offers(&self) -> BoxFuture<'_, Result<Vec<PermitOffer>>> {
        Box::pin(async {
            tokio::select! {
                biased;
                error = self.engine.closed() => Err(error),
                offers = self.inner.offers() => offers,
            }
        })
    }
}
