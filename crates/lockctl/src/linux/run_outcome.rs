//! The outcomes in the run history, other than exit codes. They are stored and appear in JSON, so they can't be
//! reworded.

/// The outcome of an `--at-most-once` run until its command has exited.
pub(super) const STARTED: &str = lock_any::RunRecord::STARTED;
pub(super) const FAILED_TO_START: &str = "could not begin";
pub(super) const LEFTOVERS_KILLED: &str = "leftover processes of the command were ended";
/// Follows the name of a signal.
pub(super) const INTERRUPTED: &str = " came before the end";

/// Returns a stored outcome in the words that messages and tables use.
pub(super) fn describe(outcome: &str) -> String {
    if let Some(signal) = outcome.strip_suffix(INTERRUPTED) {
        return format!("interrupted by {signal}");
    }
    match outcome {
        // `RunGuard::done` stores no outcome.
        "" => "completed",
        STARTED => "started, result unknown",
        FAILED_TO_START => "failed to start",
        LEFTOVERS_KILLED => "background processes were killed",
        other => other,
    }
    .to_owned()
}
