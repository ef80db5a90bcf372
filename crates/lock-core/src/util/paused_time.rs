//! Explaining the timeouts that tokio's paused time causes in an application's tests.
//!
//! A runtime with paused time jumps to its next timer whenever it is idle, which includes waiting for a response. A
//! request to a healthy server then times out immediately.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Instant,
};

use tokio::time;

/// Whether the background thread has started. A simulation never starts it, because it runs its servers and background
/// work in paused time too.
static IS_ENABLED: AtomicBool = AtomicBool::new(false);

const NOTE: &str = "; tokio's time is paused, so requests time out before a server can respond: don't pause \
                    time, or test with `lock-local`";

pub(crate) fn enable_note() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// Appends a note to the `message` of a failed request if the caller's runtime has paused time.
pub fn note_paused_time(message: &mut String) {
    if IS_ENABLED.load(Ordering::Relaxed) && is_paused() && !message.contains(NOTE) {
        message.push_str(NOTE);
    }
}

/// Tokio has no query for this. Its clock only differs from the system's if it has been paused at some point.
fn is_paused() -> bool {
    let (before, now, after) = (Instant::now(), time::Instant::now(), Instant::now());
    !(before..=after).contains(&now.into_std()) && time::Instant::now() == now
}
