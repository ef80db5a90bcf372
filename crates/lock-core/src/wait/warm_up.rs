//! Waiting until a client has watched a server for long enough to trust its grants. See [`Error::warm_up`].

use tokio::time::Instant;

use crate::{
    backend::traits::Backend,
    error::{Error, Result},
};

/// Runs `attempt`. If it reports a warm-up, retries it for as long as that is expected to last.
pub(crate) async fn outlast_warm_up<T, F: Future<Output = Result<T>>>(
    backend: &impl Backend,
    attempt: impl Fn() -> F,
) -> Result<T> {
    let error = match attempt().await {
        Err(error) if error.is_warm_up() => error,
        result => return result,
    };
    // Boxed because this is rare, and would otherwise enlarge the future of every `try_lock`.
    Box::pin(retry(backend, error, attempt)).await
}

async fn retry<T, F: Future<Output = Result<T>>>(
    backend: &impl Backend,
    mut error: Error,
    attempt: impl Fn() -> F,
) -> Result<T> {
    let end = Instant::now() + error.retry_after().unwrap_or_default();
    let mut retries = backend.retry_policy().unlimited_retries();
    loop {
        retries.pause(error).await?;
        let is_last = Instant::now() >= end;
        error = match attempt().await {
            Err(error) if error.is_warm_up() && !is_last => error,
            result => return result,
        };
    }
}
