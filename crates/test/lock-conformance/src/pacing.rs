//! Delays the start of a property while the CPUs are busy.
//!
//! Some properties sleep and others compute, so any fixed number of threads either wastes time or overloads the
//! machine. On an overloaded machine, short leases expire.

use std::{
    fs,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Keeps the suite going if other programs never leave a CPU idle.
const MAX_DELAY: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Admits one property at a time. Each running property has a clone of the `Arc`.
#[derive(Default)]
pub(crate) struct Pacing(Mutex<Arc<()>>);

impl Pacing {
    /// Waits until a CPU is idle, or no other property is running. Keep the result while the property runs.
    pub(crate) fn admit(&self) -> Arc<()> {
        let running = self.0.lock();
        let start = Instant::now();
        while Arc::strong_count(&running) > 1 && start.elapsed() < MAX_DELAY {
            // why: the property that was admitted last needs a moment before its load shows
            thread::sleep(POLL_INTERVAL);
            if has_idle_cpu().unwrap_or(true) {
                break;
            }
        }
        Arc::clone(&running)
    }
}

/// Returns whether a CPU would be idle without this thread. Only Linux reports that.
fn has_idle_cpu() -> Option<bool> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let cpus = stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count();
    let runnable: usize = stat.lines().find_map(|line| line.strip_prefix("procs_running "))?.parse().ok()?;
    Some(runnable <= cpus)
}
