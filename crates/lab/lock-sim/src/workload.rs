//! What the workers of a run ask for: exclusive locks, shared locks or permits.

use std::{fmt, slice, time::Duration};

use lock_core::{AnyLocker, ErrorKind, LockGuard, OptionalExt, Permit, Result};

use crate::rng::Rng;

pub(crate) const KEYS: [&str; 3] = ["a", "b", "c"];

pub(crate) const SEMAPHORE: &str = "s";

/// The keys of the permits of [`SEMAPHORE`].
pub(crate) const PERMITS: [&str; 3] = ["s#permit0", "s#permit1", "s#permit2"];

/// All locks are detached with this ticket, as if every message were delivered to every worker.
pub(crate) const TICKET: &str = "job";

/// The mix of requests in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    Exclusive,
    ReadWrite,
    Permits,
    Detach,
}

/// What a worker asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Exclusive(&'static str),
    Shared(&'static str),
    /// A permit of a semaphore with this count.
    Permit(usize),
}

/// One call that acquires something.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) access: Access,
    pub(crate) wait: Wait,
}

/// How long a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    Forever,
    For(Duration),
    Never,
    /// It resumes a detached lock, which never waits.
    Resume,
}

impl Workload {
    /// Chooses the next request, which uses at most `keys` keys or permits.
    ///
    /// The recorded seeds depend on how many random numbers this draws for each workload.
    pub(crate) fn choose(self, keys: usize, timeout: Duration, rng: &mut Rng) -> Request {
        let index = rng.index(keys);
        let access = match self {
            Self::Exclusive | Self::Detach => Access::Exclusive(KEYS[index]),
            Self::ReadWrite if rng.one_in(4) => Access::Exclusive(KEYS[index]),
            Self::ReadWrite => Access::Shared(KEYS[index]),
            Self::Permits => match rng.between(0, 16) {
                // A client can lock a permit's key directly, without the permit queue.
                0 => Access::Exclusive(PERMITS[index]),
                // The count can differ during a rolling deployment.
                1 => Access::Permit(index + 1),
                _ => Access::Permit(keys),
            },
        };
        let wait = match rng.between(0, 10) {
            _ if self == Self::Detach && !rng.one_in(4) => Wait::Resume,
            0..5 => Wait::Forever,
            5..7 => Wait::For(timeout),
            _ => Wait::Never,
        };
        Request { access, wait }
    }
}

impl Access {
    /// Returns the keys that can satisfy the request.
    pub(crate) fn keys(&self) -> &[&'static str] {
        match self {
            Self::Exclusive(key) | Self::Shared(key) => slice::from_ref(key),
            Self::Permit(count) => &PERMITS[..*count],
        }
    }
}

impl Request {
    pub(crate) async fn send(self, locks: AnyLocker) -> Result<Option<LockGuard>> {
        match (self.access, self.wait) {
            (Access::Exclusive(key), Wait::Forever) => locks.lock(key).await.map(Some),
            (Access::Exclusive(key), Wait::For(timeout)) => locks.lock_timeout(key, timeout).await.optional(),
            (Access::Exclusive(key), Wait::Never) => locks.try_lock(key).await.optional(),
            (Access::Exclusive(key), Wait::Resume) => match locks.resume(key, TICKET).await {
                Err(error) if matches!(error.kind(), ErrorKind::Busy | ErrorKind::Lost) => Ok(None),
                result => result.map(Some),
            },
            (Access::Shared(key), Wait::Forever) => locks.lock_shared(key).await.map(Some),
            (Access::Shared(key), Wait::For(timeout)) => {
                locks.lock_shared_timeout(key, timeout).await.optional()
            }
            (Access::Shared(key), _) => locks.try_lock_shared(key).await.optional(),
            (Access::Permit(count), wait) => {
                let permit: Option<Permit> = match wait {
                    Wait::Forever => Some(locks.permits(SEMAPHORE, count).acquire().await?),
                    Wait::For(timeout) => {
                        locks.permits(SEMAPHORE, count).acquire_timeout(timeout).await.optional()?
                    }
                    _ => locks.permits(SEMAPHORE, count).try_acquire().await.optional()?,
                };
                Ok(permit.map(Permit::into_guard))
            }
        }
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exclusive(key) => f.write_str(key),
            Self::Shared(key) => write!(f, "{key} (shared)"),
            Self::Permit(count) => write!(f, "one of {count} permits"),
        }
    }
}
