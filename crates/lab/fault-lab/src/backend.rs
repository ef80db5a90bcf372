//! The locks that the lab knows by name.

use std::{fmt, str::FromStr, time::Duration};

use anyhow::{Error, bail};
use planted_locks::Mistake;
use serde::{Deserialize, Serialize};

/// Which lock, on which kind of servers.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub(crate) enum Backend {
    Local,
    Setnx,
    Redlock,
    Etcd,
    Zk,
    Postgres,
    Kube,
    S3,
    /// One lock space over two clusters, whose slots move.
    Sharded,
    /// A small lock that is made for a bug, on the servers of another, with the bug or without it.
    Planted {
        bug: Bug,
        has: bool,
    },
}

impl Backend {
    /// Those that people use.
    pub(crate) const REAL: [Self; 9] = [
        Self::Local,
        Self::Setnx,
        Self::Redlock,
        Self::Etcd,
        Self::Zk,
        Self::Postgres,
        Self::Kube,
        Self::S3,
        Self::Sharded,
    ];

    /// Whose servers it locks on.
    pub(crate) fn soil(self) -> Self {
        match self {
            Self::Planted { bug, .. } => bug.soil(),
            real => real,
        }
    }

    pub(crate) fn is_local(self) -> bool {
        self == Self::Local
    }

    /// Whether a hold is an entry in a queue, whose token is drawn when a waiter comes, and which is watched: grants
    /// must follow tokens, and an entry that is gone is noticed at once, not by the next renewal.
    pub(crate) fn has_entries(self) -> bool {
        matches!(self, Self::Etcd | Self::Zk) || matches!(self, Self::Planted { bug, .. } if bug.queues())
    }

    /// The lease that cells ask for: short, and long enough for a busy machine.
    pub(crate) fn ttl(self) -> Duration {
        Duration::from_millis(match self.soil() {
            Self::Etcd | Self::Zk | Self::Postgres | Self::Kube | Self::S3 | Self::Sharded => 2_000,
            _ => 1_000,
        })
    }
}

/// What can be planted on purpose.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub(crate) enum Bug {
    /// A mistake of the small lock.
    Small(Mistake),
    /// The store checks the tokens of writes only.
    StoreChecksWritesOnly,
}

impl Bug {
    /// Whose servers the lock uses.
    pub(crate) fn soil(self) -> Backend {
        if self == Self::Small(Mistake::TokenNotAccepted) { Backend::Redlock } else { Backend::Setnx }
    }

    /// Whether it is planted in a lock with a queue.
    pub(crate) fn queues(self) -> bool {
        use Mistake::{LookBeforeListen, OrderAsText, OwnPlaceNotChecked, RefusalIgnored};
        matches!(self, Self::Small(RefusalIgnored | OrderAsText | OwnPlaceNotChecked | LookBeforeListen))
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local => f.write_str("local"),
            Self::Setnx => f.write_str("setnx"),
            Self::Redlock => f.write_str("redlock"),
            Self::Etcd => f.write_str("etcd"),
            Self::Zk => f.write_str("zk"),
            Self::Postgres => f.write_str("postgres"),
            Self::Kube => f.write_str("kube"),
            Self::S3 => f.write_str("s3"),
            Self::Sharded => f.write_str("sharded"),
            Self::Planted { bug, has } => write!(f, "{bug:?}{}", if *has { "" } else { " mended" }),
        }
    }
}

impl FromStr for Backend {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        let name = name.strip_prefix("lock-").unwrap_or(name);
        let Some(known) = Self::REAL.into_iter().find(|backend| backend.to_string() == name) else {
            let known = Self::REAL.map(|backend| backend.to_string()).join(", ");
            bail!("unknown backend {name:?}; the backends are {known}");
        };
        Ok(known)
    }
}
