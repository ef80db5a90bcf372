//! Explaining the timeouts that tokio's paused time causes in an application's tests.
//!
//! A runtime with paused time jumps to its next timer whenever it is idle, which includes waiting for a response. A
//! request to a healthy server then times out immediately.

use std::time::Instant;

use tokio::time;

use crate::util::runtime::has_shared_runtime;

const NOTE: &str = "; tokio's time is paused, so requests time out before a server can respond: don't pause \
                    time, or test with `lock-local`";

/// Appends a note to the `message` of a failed request if the caller's runtime has paused time.
pub fn note_paused_time(message: &mut String) {
    // A simulation runs its servers and background work in paused time too, and must not see extra clock reads.
    if has_shared_runtime() && is_paused() && !message.contains(NOTE) {
        message.push_str(NOTE);
    }
}

/// Tokio has no query for this. Its clock only differs from the system's if it has been paused at some point.
fn is_paused() -> bool {
    let (before, now, after) = (Instant::now(), time::Instant::now(), Instant::now());
    !(before..=after).contains(&now.into_std()) && time::Instant::now() == now
}
