//! Adds timeouts, retries and closing to a store's [`PermitWaiter`].

use std::{
    error::Error as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::time;

use crate::{
    backend::permit_queue::{PermitOffer, PermitWaiter, Ticket},
    engine::{Engine, ExpectedUndo, HoldStore},
    error::{Error, ErrorKind, Result},
    util::future::BoxFuture,
};

pub(crate) struct EngineWaiter<'a, S: HoldStore> {
    engine: &'a Engine<S>,
    inner: Box<dyn PermitWaiter + 'a>,
    has_worked: AtomicBool,
    /// Makes `close` wait until the tickets have been removed.
    _expected_undo: ExpectedUndo<S>,
}

impl<'a, S: HoldStore> EngineWaiter<'a, S> {
    pub(crate) fn new(engine: &'a Arc<Engine<S>>, inner: Box<dyn PermitWaiter + 'a>) -> Self {
        Self { engine, inner, has_worked: AtomicBool::new(false), _expected_undo: engine.expect_undo() }
    }
}

impl<S: HoldStore> PermitWaiter for EngineWaiter<'_, S> {
    /// Retries failures, like a caller that waits for a lock.
    fn update<'a>(&'a self, tickets: &'a [Ticket]) -> BoxFuture<'a, Result<Vec<PermitOffer>>> {
        Box::pin(async move {
            let is_waiting = tickets.iter().any(Ticket::is_active);
            let mut retries = self.engine.retry_policy.retries();
            loop {
                if is_waiting {
                    self.engine.check_can_acquire()?;
                }
                let response = self.engine.with_timeout(self.inner.update(tickets)).await;
                let has_worked = self.has_worked.fetch_or(response.is_ok(), Ordering::Relaxed);
                match response.map_err(|error| if has_worked { as_rejection(error) } else { error }) {
                    Ok(offers) => {
                        self.engine.retry_policy.record_success();
                        return Ok(offers);
                    }
                    Err(error) if is_waiting => retries.pause(error).await?,
                    // Tickets must be removed even if the locker is closed.
                    Err(error) => time::sleep(retries.next_delay(&error)?).await,
                }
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

/// Returns the rejection that a store has reported as a missing queue. Use this once the queue has worked: the
/// rejection may then be brief, and a busy semaphore that stops using its queue would never return to it.
pub(crate) fn as_rejection(error: Error) -> Error {
    let rejection = error.source().and_then(|source| source.downcast_ref::<Error>());
    rejection.filter(|_| error.kind() == ErrorKind::Unsupported).cloned().unwrap_or(error)
}
