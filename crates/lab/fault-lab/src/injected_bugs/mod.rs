//! Injected bugs that test the checker itself, each with the scenario that must catch it.

mod servers;

use lock_core::{AnyLocker, Options, Result};
use planted_locks::LockBug;

use crate::{
    backend::Bug,
    event::Invariant::{self, Exclusion, Loss, Order, Owner, Progress, Tokens, UseAfterLoss},
};

/// A bug, the number of the fault that must expose it, and the invariants of which at least one must be violated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BugCase {
    pub(crate) bug: Bug,
    pub(crate) fault: u32,
    pub(crate) violates: &'static [Invariant],
}

/// Creates the case for a bug in the minimal lock, which is also used to test the conformance suite.
const fn lock_bug_case(lock_bug: LockBug, fault: u32, violates: &'static [Invariant]) -> BugCase {
    BugCase { bug: Bug::Lock(lock_bug), fault, violates }
}

pub(crate) const BUG_CASES: &[BugCase] = &[
    lock_bug_case(LockBug::ReleaseWithoutOwner, 15, &[Exclusion, Owner]),
    lock_bug_case(LockBug::ValidityFromReply, 55, &[Exclusion]),
    lock_bug_case(LockBug::DriftIgnored, 54, &[Exclusion]),
    lock_bug_case(LockBug::MinValidityIgnored, 14, &[UseAfterLoss]),
    lock_bug_case(LockBug::LossRevived, 13, &[UseAfterLoss]),
    lock_bug_case(LockBug::LossNotSignaled, 11, &[Loss]),
    lock_bug_case(LockBug::WallClock, 20, &[Loss, Exclusion, UseAfterLoss]),
    lock_bug_case(LockBug::LossByTask, 3, &[Exclusion, Loss]),
    lock_bug_case(LockBug::TokenNotAccepted, 57, &[Tokens]),
    lock_bug_case(LockBug::TokenFromClient, 1, &[Tokens]),
    lock_bug_case(LockBug::OrderAsText, 1, &[Order, Exclusion]),
    lock_bug_case(LockBug::CheckBeforeSubscribe, 59, &[Progress]),
    lock_bug_case(LockBug::OwnEntryNotChecked, 56, &[Exclusion]),
    lock_bug_case(LockBug::RejectionIgnored, 38, &[Loss]),
    BugCase {
        bug: Bug::StoreChecksWritesOnly,
        fault: 58,
        violates: &[Invariant::Fencing, Invariant::Updates],
    },
];

/// Connects a minimal lock, which has `bug` if `is_injected` is set and is correct otherwise.
pub(crate) fn connect(bug: Bug, is_injected: bool, urls: &str, options: &Options) -> Result<AnyLocker> {
    let lock_bug = if let (Bug::Lock(lock_bug), true) = (bug, is_injected) { Some(lock_bug) } else { None };
    if bug.needs_queue() {
        let servers = servers::Queued::new(urls, options.prefix(), lock_bug)?;
        return planted_locks::connect(servers, options, lock_bug);
    }
    planted_locks::connect(servers::Independent::new(urls, options.prefix())?, options, lock_bug)
}
