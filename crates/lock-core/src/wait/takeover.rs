//! Taking over from a crashed holder, on backends whose servers don't expire locks.

use std::time::Duration;

use futures_util::future::Either;
use tokio::time;

use crate::{backend::traits::Backend, error::Result, guard::LockGuard, key::Key};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Follows up on a failed attempt to acquire each of `keys`. Keeps trying those whose holders seem to have stopped
/// renewing, until one is acquired or all have been renewed. See [`Backend::takeover_in`].
pub(crate) fn take_over<B: Backend, K: IntoIterator<Item = Key>>(
    backend: &B,
    keys: K,
) -> impl Future<Output = Result<Option<LockGuard>>> + Send + use<'_, B, K> {
    let keys: Vec<Key> = keys.into_iter().filter(|key| backend.takeover_in(key).is_some()).collect();
    if keys.is_empty() {
        Either::Left(std::future::ready(Ok(None)))
    } else {
        // Boxed because this is rare, and would otherwise enlarge the future of every `try_lock`.
        Either::Right(Box::pin(keep_trying(backend, keys)))
    }
}

async fn keep_trying(backend: &impl Backend, mut keys: Vec<Key>) -> Result<Option<LockGuard>> {
    let mut poll_interval: Option<Duration> = None;
    loop {
        let waits = keys.iter().filter_map(|key| Some((backend.takeover_in(key)?, key)));
        let Some((wait, key)) = waits.min() else { return Ok(None) };
        let poll_interval = *poll_interval.get_or_insert_with(|| {
            tracing::warn!(
                ?key,
                ?wait,
                "the holder seems to have stopped renewing its lock; waiting for up to one TTL to take it over"
            );
            (wait / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
        });
        time::sleep(wait.clamp(MIN_POLL_INTERVAL, poll_interval)).await;
        for key in &keys {
            if let Some(guard) = backend.try_lock(key.clone()).await? {
                return Ok(Some(guard));
            }
        }
        keys.retain(|key| backend.takeover_in(key).is_some());
    }
}
