//! Waiting until a client has watched a server for long enough to trust its grants. See [`Error::warm_up`].

use std::pin::Pin;

use tokio::time::Instant;

use crate::{
    backend::traits::Backend,
    error::{Error, Result},
};

/// Returns `error`, unless it reports a warm-up. In that case, retries `attempt` for as long as that was to last.
// Boxed because this is rare, and would otherwise enlarge the future of every `try_lock`.
pub(crate) fn retry_after_warm_up<T, F: Future<Output = Result<T>>>(
    backend: &impl Backend,
    mut error: Error,
    attempt: impl Fn() -> F,
) -> Pin<Box<impl Future<Output = Result<T>>>> {
    Box::pin(async move {
        let end = Instant::now() + error.retry_after().unwrap_or_default();
        let mut retries = backend.retry_policy().unlimited_retries();
        let mut is_last = false;
        while error.is_warm_up() && !is_last {
            retries.pause(error).await?;
            is_last = Instant::now() >= end;
            error = match attempt().await {
                Ok(outcome) => return Ok(outcome),
                Err(error) => error,
            };
        }
        Err(error)
    })
}
