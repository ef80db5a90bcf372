//! The bugs, and which property catches each.

use planted_locks::Mistake;

/// A mistake that lock libraries make, or could.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// One of the small lock that does without lock-core's machinery.
    Small(Mistake),
    CheckThenAct,
    ReleaseThatIsAlwaysFine,
    OneOwnerForAllAttempts,
    Reentrant,
    BusyIsAnError,
    NoUndoOnCancel,
    NoUndoAfterTimeout,
    NoReleaseOnDrop,
    UndoThatNobodyAwaits,
    WaiterLeftOnTheServer,
    WaiterThatIsNotWoken,
    LastComeFirstServed,
    WaitingThatIsDenied,
    UndoOfTheFirstHundred,
    OthersWaitForUndos,
    NoRenewal,
    NoLoginAfterTheFirst,
    RenewalOfTheFirstHundred,
    RenewalThatCreates,
    LeaseLongerThanAskedFor,
    RandomToken,
    TokenThatEndsWithTheLease,
    TokenWithoutClock,
    CaseFolded,
    PathFolded,
    LineEndTrimmed,
    NumberTrimmed,
    VerifyFromMemory,
    TaskLeftRunning,
    ConnectionLeftOpen,
}

/// A bug, the property that must catch it, and a part of what the property must say.
pub(crate) struct Plant {
    pub(crate) bug: Bug,
    pub(crate) caught_by: &'static str,
    pub(crate) because: &'static str,
}

const fn plant(bug: Bug, caught_by: &'static str, because: &'static str) -> Plant {
    Plant { bug, caught_by, because }
}

pub(crate) const PLANTS: &[Plant] = &[
    plant(Bug::CheckThenAct, "exclusion::clients_never_overlap", "two tasks held"),
    plant(
        Bug::Small(Mistake::TwoClaimsInABatch),
        "many::each_of_many_tries_at_once_has_its_own_answer",
        "was granted to two tries",
    ),
    plant(
        Bug::Small(Mistake::ReleaseWithoutOwner),
        "release::a_stale_release_frees_nothing",
        "must leave the hold of the successor",
    ),
    plant(Bug::ReleaseThatIsAlwaysFine, "release::a_release_after_loss_says_so", "must fail as Lost"),
    plant(
        Bug::OneOwnerForAllAttempts,
        "cancellation::the_undo_of_a_dropped_try_leaves_the_next_hold",
        "was freed by the undo of a dropped try",
    ),
    plant(Bug::Reentrant, "exclusion::locks_are_not_reentrant", "must be held, so a try must be refused"),
    plant(
        Bug::Small(Mistake::ReleaseTiedToFuture),
        "cancellation::a_release_dropped_at_any_poll_still_frees",
        "no trace",
    ),
    plant(Bug::BusyIsAnError, "busy::busy_is_a_value", "must give Ok(None)"),
    plant(Bug::NoUndoOnCancel, "cancellation::a_try_dropped_at_any_poll_leaves_nothing", "no trace"),
    plant(Bug::UndoOfTheFirstHundred, "short_timeouts::those_who_gave_up_leave_nothing", "to be free"),
    plant(
        Bug::OthersWaitForUndos,
        "short_timeouts::the_patient_keep_their_share_of_a_locker",
        "must get its share",
    ),
    plant(Bug::NoUndoAfterTimeout, "cancellation::a_late_grant_to_a_try_out_of_time_is_undone", "no trace"),
    plant(Bug::NoReleaseOnDrop, "release::a_dropped_guard_frees", "to be free"),
    plant(Bug::UndoThatNobodyAwaits, "release::close_waits_for_background_releases", "after close nothing"),
    plant(
        Bug::WaiterLeftOnTheServer,
        "cancellation::a_waiter_dropped_at_any_poll_leaves_nothing",
        "no trace",
    ),
    plant(Bug::WaiterThatIsNotWoken, "handoff::a_release_wakes_the_waiter", "a hand-over: it must end"),
    plant(Bug::LastComeFirstServed, "fifo::waiters_are_served_in_order_of_arrival", "in order of arrival"),
    plant(Bug::WaitingThatIsDenied, "capabilities::all_clients_say_the_same", "the documented capabilities"),
    plant(Bug::WaitingThatIsDenied, "capabilities::it_waits_as_declared", "must fail as Unsupported"),
    plant(Bug::CheckThenAct, "permits::no_more_hold_permits_than_there_are", "two held the permit"),
    plant(Bug::NumberTrimmed, "permits::as_many_as_there_are_permits_get_one", "a wait for a permit"),
    plant(
        Bug::LastComeFirstServed,
        "permits::waiters_for_permits_are_served_in_order_of_arrival",
        "in order of arrival",
    ),
    plant(Bug::NoRenewal, "lease::renewal_outlives_ten_leases", "must be held for ever"),
    plant(Bug::NoLoginAfterTheFirst, "maintenance::maintenance_costs_no_lock", "was lost"),
    plant(Bug::RenewalOfTheFirstHundred, "many::one_locker_holds_a_thousand_keys", "must be held for longer"),
    plant(
        Bug::Small(Mistake::RenewalAfterRelease),
        "lease::nothing_is_renewed_after_a_release",
        "must not follow the release",
    ),
    plant(
        Bug::LeaseLongerThanAskedFor,
        "crash::a_holder_without_a_runtime_is_succeeded",
        "it must end within",
    ),
    plant(
        Bug::Small(Mistake::DeadlineWithoutAnswer),
        "lease::a_loss_is_seen_by_the_deadline_when_servers_freeze",
        "was still believed in",
    ),
    plant(Bug::RenewalThatCreates, "lease::a_renewal_creates_no_key", "must not create"),
    plant(
        Bug::Small(Mistake::ValidityFromReply),
        "lease::a_lease_counts_from_the_sending",
        "is believed in for",
    ),
    plant(Bug::RandomToken, "tokens::tokens_grow_from_client_to_client", "must be larger"),
    plant(Bug::TokenThatEndsWithTheLease, "tokens::tokens_grow_past_the_end_of_a_lease", "must be larger"),
    plant(Bug::TokenWithoutClock, "tokens::tokens_grow_past_a_restart_without_data", "must be larger"),
    plant(Bug::CaseFolded, "names::different_names_are_different_locks", "A\" must be free, but is held"),
    plant(Bug::PathFolded, "names::different_names_are_different_locks", "a/b\" must be free, but is held"),
    plant(
        Bug::LineEndTrimmed,
        "names::different_names_are_different_locks",
        "\\n\" must be free, but is held",
    ),
    plant(
        Bug::Small(Mistake::LossByTask),
        "lease::a_starved_holder_sees_its_loss_at_its_first_question",
        "must see the loss at its first question",
    ),
    plant(Bug::Small(Mistake::LossRevived), "lease::a_loss_is_final", "must not be held again"),
    plant(
        Bug::Small(Mistake::LossNotTold),
        "run::run_stops_the_work_on_loss",
        "run of work whose lock is lost",
    ),
    plant(
        Bug::Small(Mistake::TryThatWaits),
        "busy::a_try_does_not_wait",
        "a try for a held key: it must end",
    ),
    plant(
        Bug::Small(Mistake::WaitThatBlocksTheThread),
        "timeouts::a_short_timeout_is_kept",
        "a wait of 200 ms: it must end",
    ),
    plant(
        Bug::Small(Mistake::OptionsUnchecked),
        "options::impossible_options_are_refused",
        "must fail as InvalidInput",
    ),
    plant(Bug::VerifyFromMemory, "verify::verify_tells_a_loss", "must fail as Lost"),
    plant(Bug::TaskLeftRunning, "leaks::no_trace_and_no_task_is_left", "tasks left"),
    plant(Bug::ConnectionLeftOpen, "leaks::no_connection_is_left", "connections, 0 before"),
];

/// What a bug is planted in; each is sound without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Soil {
    /// A store under lock-core's machinery.
    Store,
    /// Such a store whose waiters queue.
    Queue,
    /// The lock of [`planted_locks`].
    Small,
}

impl Bug {
    pub(crate) fn soil(self) -> Soil {
        match self {
            Self::LastComeFirstServed => Soil::Queue,
            Self::Small(_) => Soil::Small,
            _ => Soil::Store,
        }
    }
}
