//! Resumes a detached lock, for `lockctl run --resume` and `lockctl release`.

use std::time::{Duration, Instant};

use lock_any::{
    AnyLocker, Error, ErrorKind, Evict, LockGuard, Result,
    inspect::Identity,
    lock_core::backend::{Delays, RetryPolicy},
};
use tokio::sync::Mutex;

use crate::linux::ipc::{KeeperRequest, Step, Transfer};

/// Waits at most `wait` while another step is using the lock. Failures are retried until then, or else for one TTL.
/// A recovery pause doesn't count as a failure, and a `wait` of zero outlasts it.
pub(super) async fn resume(
    locks: &AnyLocker,
    request: &KeeperRequest,
    transfer: &Transfer,
    wait: Option<Duration>,
    in_flight: &Mutex<()>,
) -> Result<Option<LockGuard>> {
    let start = Instant::now();
    let mut last_response = start;
    let mut delays = Delays::new(Duration::from_millis(20), Duration::from_millis(500));
    let policy = RetryPolicy::new(request.ttl);
    loop {
        let attempt = in_flight.lock().await;
        let error = match locks.resume(&request.key, &transfer.ticket).await {
            Ok(guard) => return Ok(Some(guard)),
            Err(error) => error,
        };
        drop(attempt);
        let has_timed_out = wait.map(|wait| start.elapsed() >= wait);
        match error.kind() {
            _ if error.is_recovery_pause()
                && (has_timed_out != Some(true) || wait == Some(Duration::ZERO)) =>
            {
                policy.unlimited_retries().pause(error).await?;
                last_response = Instant::now();
            }
            ErrorKind::Busy if has_timed_out == Some(true) => return Ok(None),
            ErrorKind::Busy => last_response = Instant::now(),
            ErrorKind::Unavailable if !has_timed_out.unwrap_or(last_response.elapsed() >= request.ttl) => {}
            ErrorKind::Lost if transfer.step == Step::Release => {
                return Err(free_if_broken(locks, &request.key, &transfer.ticket).await?.unwrap_or(error));
            }
            _ => return Err(error),
        }
        delays.wait().await;
    }
}

/// Frees a key that only stays locked in case this pipeline is still working. Returns the loss to report if so.
async fn free_if_broken(locks: &AnyLocker, key: &str, ticket: &str) -> Result<Option<Error>> {
    let holder =
        locks.holder(key).await?.filter(|holder| holder.is_evicted && holder.is_detached_with(ticket));
    let Some(holder) = holder else { return Ok(None) };
    // The second eviction replaces the record of the first, which must keep naming the operator.
    let by =
        locks.last_eviction(key).await?.map_or_else(|| Identity::here("lockctl release"), |first| first.by);
    let message = format!("the lock was broken by {by}; lockctl has now freed the key");
    locks.evict(&holder, Evict::AtOnce, by).await?;
    Ok(Some(Error::new(ErrorKind::Lost, message)))
}

/// Returns the `--reason` of the previous step, if this one resumes a lock and has none of its own.
pub(super) async fn inherited_reason(locks: &AnyLocker, request: &KeeperRequest) -> Option<String> {
    if request.reason.is_some() || !matches!(request.transfer.as_ref()?.step, Step::Run { .. }) {
        return None;
    }
    locks.holder(&request.key).await.ok()??.identity?.reason
}
