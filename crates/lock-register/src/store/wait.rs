//! Deciding when a waiter reads the record again.

use std::time::Duration;

use lock_core::{Result, backend::ReleaseListener};
use tokio::time;

const FIRST_PAUSE: Duration = Duration::from_millis(25);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Wakes a waiter at growing intervals, so that a short wait ends promptly and a long one costs few requests.
pub(crate) struct Polling {
    pause: Duration,
    max_pause: Duration,
}

impl Polling {
    pub(crate) fn new(ttl: Duration) -> Self {
        let max_pause: Duration = MAX_PAUSE.min(ttl / 10);
        Self { pause: FIRST_PAUSE.min(max_pause), max_pause }
    }
}

impl ReleaseListener for Polling {
    async fn listen(&mut self) -> Result<()> {
        Ok(())
    }

    async fn released(&mut self) {
        let pause: Duration = self.pause.mul_f64(rand::random_range(0.9..=1.1));
        self.pause = self.max_pause.min(2 * self.pause);
        time::sleep(pause).await;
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
