//! Polls a condition until it holds or a timeout expires.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};

use crate::timing::TIMED_OUT;

const MIN_INTERVAL: Duration = Duration::from_millis(1);
const MAX_INTERVAL: Duration = Duration::from_millis(50);

/// Calls `probe` until it returns `Ok`, for at most `timeout`.
///
/// When `probe` fails, its error should describe the state that it observed.
///
/// # Errors
///
/// Fails if `timeout` expires. The error includes `what` and the last error from `probe`.
///
/// # Examples
///
/// ```
/// use std::{sync::atomic::{AtomicU32, Ordering}, thread, time::Duration};
///
/// # fn main() -> anyhow::Result<()> {
/// let done = AtomicU32::new(0);
/// thread::scope(|scope| {
///     scope.spawn(|| done.store(3, Ordering::Relaxed));
///     test_cluster::eventually("three jobs to be done", Duration::from_secs(5), || {
///         let done = done.load(Ordering::Relaxed);
///         anyhow::ensure!(done == 3, "{done} are done");
///         Ok(())
///     })
/// })
/// # }
/// ```
pub fn eventually<T>(what: &str, timeout: Duration, mut probe: impl FnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    let mut interval = MIN_INTERVAL;
    loop {
        // Read the clock before probing, so that the last probe starts after the timeout has expired.
        let elapsed = start.elapsed();
        match probe() {
            Ok(value) => return Ok(value),
            Err(status) if elapsed >= timeout => {
                return Err(anyhow!("{TIMED_OUT} waited {timeout:?} for {what}; last seen: {status:#}"));
            }
            Err(_) => thread::sleep(interval.min(timeout.saturating_sub(start.elapsed()))),
        }
        interval = (interval * 2).min(MAX_INTERVAL);
    }
}
