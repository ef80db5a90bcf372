//! Delays the attempts to open a connection that keeps failing or closing.

use std::time::Duration;

use tokio::time::{self, Instant};

use crate::util::mutex::Mutex;

const MIN_DELAY: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_millis(400);

/// After this long without an attempt, the next one has no delay.
const RESET_AFTER: Duration = Duration::from_secs(1);

/// The backoff of one connection. An attempt that succeeds counts too, because a server can accept connections and then
/// close them.
#[derive(Debug, Default)]
pub struct ReconnectBackoff {
    /// When the last attempt started, and its backoff.
    last: Mutex<Option<(Instant, Duration)>>,
}

impl ReconnectBackoff {
    /// Records an attempt, and waits for at most `limit` until it is due.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. The attempt still counts.
    pub async fn wait(&self, limit: Duration) {
        let delay = self.next_delay(limit);
        if !delay.is_zero() {
            time::sleep(delay).await;
        }
    }

    fn next_delay(&self, limit: Duration) -> Duration {
        let mut last = self.last.lock();
        let (elapsed, backoff): (Duration, Duration) = last
            .map(|(start, backoff)| (start.elapsed(), (backoff * 2).clamp(MIN_DELAY, MAX_DELAY).min(limit)))
            .filter(|(elapsed, _)| *elapsed < RESET_AFTER)
            .unwrap_or_default();
        let delay = backoff.mul_f64(rand::random_range(0.5..=1.0)).saturating_sub(elapsed);
        *last = Some((Instant::now() + delay, backoff));
        delay
    }
}
