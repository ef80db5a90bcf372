//! The injected bugs, and the property that catches each of them.

use planted_locks::LockBug;

/// A bug that lock libraries have, or could have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A bug in the minimal lock, which doesn't use `Leased` from lock-core.
    Minimal(LockBug),
    CheckThenAct,
    ReleaseAlwaysSucceeds,
    OneOwnerForAllAttempts,
    Reentrant,
    BusyIsAnError,
    NoUndoOnCancel,
    NoUndoAfterTimeout,
    NoReleaseOnDrop,
    UndoNotAwaited,
    WaiterLeftOnTheServer,
    WaiterNotWoken,
    LastComeFirstServed,
    WaitingNotDeclared,
    OnlyFirstHundredUndone,
    OthersWaitForUndos,
    NoRenewal,
    NoReauthentication,
    OnlyFirstHundredRenewed,
    RenewalRecreatesLock,
    LeaseLongerThanRequested,
    RandomToken,
    TokenResetOnExpiry,
    TokenWithoutClock,
    CaseFolded,
    PathFolded,
    LineEndTrimmed,
    NumberTrimmed,
    VerifyWithoutRequest,
    TaskLeftRunning,
    ConnectionLeftOpen,
}

/// A bug, the property that must catch it, and a substring of the expected failure message.
pub(crate) struct Case {
    pub(crate) bug: Bug,
    pub(crate) caught_by: &'static str,
    pub(crate) message: &'static str,
}

const fn case(bug: Bug, caught_by: &'static str, message: &'static str) -> Case {
    Case { bug, caught_by, message }
}

pub(crate) const CASES: &[Case] = &[
    case(Bug::CheckThenAct, "exclusion::clients_never_overlap", "two tasks held"),
    case(
        Bug::Minimal(LockBug::TwoClaimsInABatch),
        "many::concurrent_attempts_get_independent_results",
        "was granted to two attempts",
    ),
    case(
        Bug::Minimal(LockBug::ReleaseWithoutOwner),
        "release::a_stale_release_frees_nothing",
        "must not affect the successor",
    ),
    case(Bug::ReleaseAlwaysSucceeds, "release::releasing_a_lost_lock_fails", "must fail as Lost"),
    case(
        Bug::OneOwnerForAllAttempts,
        "cancellation::cleanup_does_not_release_the_next_lock",
        "was freed by the cleanup of a dropped attempt",
    ),
    case(
        Bug::Reentrant,
        "exclusion::locks_are_not_reentrant",
        "must be held, so an attempt must be rejected",
    ),
    case(
        Bug::Minimal(LockBug::ReleaseTiedToFuture),
        "cancellation::a_release_dropped_at_any_poll_still_frees_the_key",
        "no trace",
    ),
    case(Bug::BusyIsAnError, "busy::try_lock_fails_with_busy_for_a_held_key", "must fail with Busy"),
    case(Bug::NoUndoOnCancel, "cancellation::a_try_lock_dropped_at_any_poll_leaves_nothing", "no trace"),
    case(Bug::OnlyFirstHundredUndone, "short_timeouts::cancelled_acquires_leave_nothing", "to be free"),
    case(
        Bug::OthersWaitForUndos,
        "short_timeouts::cancelled_acquires_do_not_starve_other_callers",
        "must not be starved",
    ),
    case(Bug::NoUndoAfterTimeout, "cancellation::a_grant_after_a_timeout_is_cleaned_up", "no trace"),
    case(Bug::NoReleaseOnDrop, "release::a_dropped_guard_frees_the_key", "to be free"),
    case(Bug::UndoNotAwaited, "release::close_waits_for_background_releases", "after close nothing"),
    case(Bug::WaiterLeftOnTheServer, "cancellation::a_waiter_dropped_at_any_poll_leaves_nothing", "no trace"),
    case(Bug::WaiterNotWoken, "handoff::a_release_wakes_the_waiter", "a handoff: it must complete"),
    case(Bug::LastComeFirstServed, "fifo::waiters_are_served_in_order_of_arrival", "in order of arrival"),
    case(
        Bug::WaitingNotDeclared,
        "capabilities::all_clients_declare_the_documented_capabilities",
        "the documented capabilities",
    ),
    case(
        Bug::WaitingNotDeclared,
        "capabilities::waiting_is_supported_as_declared",
        "must fail as Unsupported",
    ),
    case(Bug::CheckThenAct, "permits::holders_never_exceed_the_permit_count", "two tasks held the permit"),
    case(Bug::NumberTrimmed, "permits::every_permit_can_be_acquired", "a wait for a permit"),
    case(
        Bug::LastComeFirstServed,
        "permits::waiters_for_permits_are_served_in_order_of_arrival",
        "in order of arrival",
    ),
    case(Bug::NoRenewal, "lease::a_renewed_lock_outlives_ten_ttls", "must be held forever"),
    case(Bug::NoReauthentication, "maintenance::locks_survive_maintenance", "was lost"),
    case(Bug::OnlyFirstHundredRenewed, "many::one_locker_holds_a_thousand_keys", "must be held for longer"),
    case(
        Bug::Minimal(LockBug::RenewalAfterRelease),
        "lease::nothing_is_renewed_after_a_release",
        "must not follow the release",
    ),
    case(
        Bug::LeaseLongerThanRequested,
        "crash::a_lock_expires_after_its_runtime_shuts_down",
        "it must complete within",
    ),
    case(
        Bug::Minimal(LockBug::DeadlineWithoutResponse),
        "lease::a_loss_is_seen_by_the_deadline_when_servers_freeze",
        "was still considered held",
    ),
    case(Bug::RenewalRecreatesLock, "lease::a_renewal_does_not_recreate_a_deleted_lock", "must not create"),
    case(
        Bug::Minimal(LockBug::ValidityFromReply),
        "lease::a_lease_starts_when_the_request_is_sent",
        "is considered valid for",
    ),
    case(Bug::RandomToken, "tokens::tokens_increase_across_clients", "must be larger"),
    case(Bug::TokenResetOnExpiry, "tokens::tokens_increase_after_a_lease_expires", "must be larger"),
    case(Bug::TokenWithoutClock, "tokens::tokens_increase_after_a_restart_without_data", "must be larger"),
    case(Bug::CaseFolded, "names::different_names_are_different_locks", "A\" must be free, but is held"),
    case(Bug::PathFolded, "names::different_names_are_different_locks", "a/b\" must be free, but is held"),
    case(
        Bug::LineEndTrimmed,
        "names::different_names_are_different_locks",
        "\\n\" must be free, but is held",
    ),
    case(
        Bug::Minimal(LockBug::LossByTask),
        "lease::a_starved_holder_sees_its_loss_on_the_first_check",
        "must see the loss on its first check",
    ),
    case(Bug::Minimal(LockBug::LossRevived), "lease::a_loss_is_final", "must not be held again"),
    case(
        Bug::Minimal(LockBug::LossNotSignaled),
        "run::run_stops_the_work_on_loss",
        "run of work whose lock is lost",
    ),
    case(
        Bug::Minimal(LockBug::TryThatWaits),
        "busy::try_lock_does_not_wait",
        "an attempt on a held key: it must complete",
    ),
    case(
        Bug::Minimal(LockBug::WaitThatBlocksTheThread),
        "timeouts::a_short_timeout_is_honored",
        "a wait of 200 ms: it must complete",
    ),
    case(
        Bug::Minimal(LockBug::OptionsUnchecked),
        "options::invalid_options_are_rejected",
        "must fail as InvalidInput",
    ),
    case(Bug::VerifyWithoutRequest, "verify::verify_reports_a_loss", "must fail as Lost"),
    case(Bug::TaskLeftRunning, "leaks::no_trace_and_no_task_is_left", "tasks left"),
    case(Bug::ConnectionLeftOpen, "leaks::no_connection_is_left", "connections, 0 before"),
];

/// The lock implementation that a bug is injected into. Each is correct without the bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Implementation {
    /// A `LeaseStore` that is wrapped in `Leased`.
    Store,
    /// The same store, with a queue for waiters.
    Queue,
    /// The minimal lock of [`planted_locks`].
    Minimal,
}

impl Bug {
    pub(crate) fn implementation(self) -> Implementation {
        match self {
            Self::LastComeFirstServed => Implementation::Queue,
            Self::Minimal(_) => Implementation::Minimal,
            _ => Implementation::Store,
        }
    }
}
