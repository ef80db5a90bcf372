//! Warnings that would otherwise be repeated on every reconnect.

use lock_core::__private::is_first_warning;

/// Logs `message`, unless this process has already logged it for `server`.
pub(crate) fn warn_once(server: &str, message: &str) {
    if is_first_warning(server, message) {
        tracing::warn!(server, "{message}");
    }
}
