//! Warnings that would otherwise be repeated on every reconnect.

use std::collections::BTreeSet;

use parking_lot::Mutex;

/// Logs `message`, unless this process has already logged it for `server`.
pub(crate) fn warn_once(server: &str, message: &str) {
    static LOGGED: Mutex<BTreeSet<(String, String)>> = Mutex::new(BTreeSet::new());
    let is_new = LOGGED.lock().insert((server.to_owned(), message.to_owned()));
    if is_new {
        tracing::warn!(server, "{message}");
    }
}
