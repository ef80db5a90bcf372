//! The names of all metrics and labels, as the README lists them.

use lock_core::{
    ErrorKind, LossReason,
    observe::{AcquireOutcome, HoldOutcome},
};
use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

pub(crate) const ACQUIRE_DURATION: &str = "lock.acquire.duration";
pub(crate) const WAITING: &str = "lock.waiting";
pub(crate) const HELD: &str = "lock.held";
pub(crate) const HOLD_DURATION: &str = "lock.hold.duration";
pub(crate) const LEAST_REMAINING: &str = "lock.renewal.least_remaining";
pub(crate) const LOST: &str = "lock.lost";
pub(crate) const DETACHED_UNTIL: &str = "lock.detached.until";
pub(crate) const RUN_DONE: &str = "lock.run.done";

pub(crate) const LOSS_REASONS: [&str; 4] = ["deadline", "not_owner", "session_ended", "max_hold"];

pub(crate) fn describe() {
    let seconds = Unit::Seconds;
    describe_histogram!(ACQUIRE_DURATION, seconds, "Time spent acquiring a lock, including waiting.");
    describe_gauge!(WAITING, Unit::Count, "Number of acquire calls that are in progress or waiting.");
    describe_gauge!(HELD, Unit::Count, "Number of locks that this process holds.");
    describe_histogram!(HOLD_DURATION, seconds, "Time that a lock was held.");
    describe_histogram!(
        LEAST_REMAINING,
        seconds,
        "Shortest time that was left on a lock's lease when a renewal succeeded."
    );
    describe_counter!(LOST, Unit::Count, "Number of locks that were lost while held.");
    describe_gauge!(DETACHED_UNTIL, seconds, "Unix time until which this process last detached a lock.");
    describe_gauge!(RUN_DONE, seconds, "Unix time at which a scheduled job last completed.");
}

pub(crate) fn outcome(outcome: AcquireOutcome) -> &'static str {
    match outcome {
        AcquireOutcome::Acquired(_) => "acquired",
        AcquireOutcome::Busy => "busy",
        AcquireOutcome::GivenUp => "given_up",
        AcquireOutcome::Failed(kind) => error_kind(kind),
        _ => "other",
    }
}

fn error_kind(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::InvalidInput => "invalid_input",
        ErrorKind::Unsupported => "unsupported",
        ErrorKind::Unavailable => "unavailable",
        ErrorKind::Lost => "lost",
        ErrorKind::Closed => "closed",
        ErrorKind::Auth => "auth",
        ErrorKind::UnsafeConfig => "unsafe_config",
        _ => "unexpected",
    }
}

pub(crate) fn hold_outcome(outcome: HoldOutcome) -> &'static str {
    match outcome {
        HoldOutcome::Released => "released",
        HoldOutcome::Dropped => "dropped",
        HoldOutcome::Detached(_) => "detached",
        HoldOutcome::Lost(_) => "lost",
        _ => "other",
    }
}

pub(crate) fn loss(reason: LossReason) -> &'static str {
    match reason {
        LossReason::Deadline => LOSS_REASONS[0],
        LossReason::NotOwner | LossReason::FileReplaced => LOSS_REASONS[1],
        LossReason::SessionEnded => LOSS_REASONS[2],
        LossReason::MaxHold => LOSS_REASONS[3],
        _ => "other",
    }
}
