//! Warnings that would otherwise be repeated on every reconnect.

use std::collections::BTreeSet;

use crate::util::mutex::Mutex;

/// Returns `true` the first time that this process asks about `message` for `server`. The caller logs the warning, so
/// that the event has its own crate as the target.
#[must_use]
pub fn is_first_warning(server: &str, message: &str) -> bool {
    static LOGGED: Mutex<BTreeSet<(String, String)>> = Mutex::new(BTreeSet::new());
    LOGGED.lock().insert((server.to_owned(), message.to_owned()))
}
