//! Delays the exit of the process until the background thread has finished its cleanups.
//!
//! Dropping a guard or a future only starts a cleanup. When `main` returns, its guards and tasks are dropped just
//! before the process exits, so their keys would stay locked for one TTL. An exit handler therefore waits for the
//! cleanups. Waiting in a `drop` instead would block async threads, and would miss a locker in a `static`. On
//! Windows, `process::exit` doesn't run the handler.
//!
//! A guard that still exists is not released, because other threads keep working under it until the process is gone.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use crate::runtime::background::can_wait_for_background_thread;

/// The longest that an exit is delayed. One second is too short for stores that allow one write per second to a key.
const MAX_DELAY: Duration = Duration::from_secs(2);

/// The number of [`ExitDelay`] values.
static DELAYS: AtomicUsize = AtomicUsize::new(0);

/// Delays the exit of the process until it is dropped, but for no longer than [`MAX_DELAY`].
#[derive(Debug)]
pub(crate) struct ExitDelay(());

impl ExitDelay {
    pub(crate) fn new() -> Self {
        DELAYS.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for ExitDelay {
    fn drop(&mut self) {
        DELAYS.fetch_sub(1, Ordering::Relaxed);
    }
}

dtor::declarative::dtor! {
    // This method uses `atexit`, and so runs before shared libraries are finalized. The macro requires `unsafe` because
    // thread-local values are already destroyed by then. The handler only reads one without a destructor, and polls
    // instead of using a lock, a channel or tokio.
    #[dtor(unsafe, method = at_module_exit)]
    fn on_exit() {
        wait_for_delays();
    }
}

fn wait_for_delays() {
    if !can_wait_for_background_thread() {
        return;
    }
    let start = Instant::now();
    while DELAYS.load(Ordering::Relaxed) > 0 && start.elapsed() < MAX_DELAY {
        thread::sleep(Duration::from_millis(1));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::runtime::background::shared_runtime;

    #[test]
    fn a_cleanup_that_never_finishes_does_not_prevent_the_exit() {
        shared_runtime().expect("the thread starts");
        let _delay = ExitDelay::new();
        let (sender, exited) = mpsc::channel();
        thread::spawn(move || {
            wait_for_delays();
            sender.send(())
        });
        assert_eq!(exited.recv_timeout(30 * MAX_DELAY), Ok(()));
    }
}
