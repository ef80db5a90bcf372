//! Deciding when a waiter reads the record again.

use std::time::Duration;

use lock_core::{Result, backend::ReleaseListener};
use tokio::time;

const MIN_INTERVAL: Duration = Duration::from_millis(25);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// Wakes a waiter at growing intervals, so that a short wait ends promptly and a long one costs few requests.
pub(crate) struct Polling {
    interval: Duration,
    max_interval: Duration,
}

impl Polling {
    pub(crate) fn new(ttl: Duration) -> Self {
        let max_interval: Duration = MAX_INTERVAL.min(ttl / 10);
        Self { interval: MIN_INTERVAL.min(max_interval), max_interval }
    }
}

impl ReleaseListener for Polling {
    async fn listen(&mut self) -> Result<()> {
        Ok(())
    }

    async fn released(&mut self) {
        let interval: Duration = self.interval.mul_f64(rand::random_range(0.9..=1.1));
        self.interval = self.max_interval.min(2 * self.interval);
        time::sleep(interval).await;
    }
}

/// The register's own listener, or polling if it has none.
pub(crate) enum Listener<L> {
    Notified(L),
    Polling(Polling),
}

impl<L: ReleaseListener> ReleaseListener for Listener<L> {
    async fn listen(&mut self) -> Result<()> {
        match self {
            Self::Notified(listener) => listener.listen().await,
            Self::Polling(polling) => polling.listen().await,
        }
    }

    async fn released(&mut self) {
        match self {
            Self::Notified(listener) => listener.released().await,
            Self::Polling(polling) => polling.released().await,
        }
    }
}
