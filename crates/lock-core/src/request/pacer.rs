//! Limits the rate of a loop that normally waits for a notification, in case that wait keeps returning immediately.

use std::time::Duration;

use tokio::time::{self, Instant};

/// The average time between rounds, at the highest sustained rate.
const INTERVAL: Duration = Duration::from_millis(50);

/// How many rounds can run ahead of that rate, so that a waiter that loses a few races isn't delayed.
const BURST: u32 = 32;

#[derive(Default)]
pub(crate) struct Pacer {
    /// When the next round would start if there were no bursts.
    due: Option<Instant>,
}

impl Pacer {
    /// Waits until the next round may start.
    pub(crate) async fn wait(&mut self) {
        let now = Instant::now();
        let due = self.due.map_or(now, |due| due.max(now));
        self.due = Some(due + INTERVAL);
        if let Some(delay) = (due - now).checked_sub(BURST * INTERVAL) {
            time::sleep(delay).await;
        }
    }
}
