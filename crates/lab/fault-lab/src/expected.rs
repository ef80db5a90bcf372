//! The expected results of scenarios, including known limitations.

use crate::event::Invariant;

/// The expected result of a scenario.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Expected {
    /// All invariants hold.
    Holds,
    /// These invariants cannot hold, for the given reason, and the scenario must demonstrate a violation. All others
    /// must hold. Fencing is never among the exceptions.
    Limitation(&'static [Invariant], &'static str),
    /// A limitation that later server versions have fixed. It shows in some runs with an old version, and must never
    /// show with a fixed one.
    UntilFixed(&'static [Invariant], &'static str),
}

impl Expected {
    /// Returns the invariants that may be violated, and the reason.
    pub(crate) fn limitation(self) -> Option<(&'static [Invariant], &'static str)> {
        match self {
            Self::Holds => None,
            Self::Limitation(invariants, reason) | Self::UntilFixed(invariants, reason) => {
                Some((invariants, reason))
            }
        }
    }
}

/// Before 3.4.42 and 3.5.28, etcd mishandles leases when its leader changes. See etcd#15247.
pub(crate) const OLD_ETCD: Expected = Expected::UntilFixed(
    &[Invariant::Exclusion],
    "before etcd 3.4.42 and 3.5.28, a leader that was paused can renew leases that the new leader has revoked, and \
     revoke leases that the new leader has renewed",
);
