//! The [`Observer`] hook and its events, for metrics and logs.

pub(crate) mod call;
mod hold;
pub(crate) mod traced;

use std::{sync::Arc, time::Duration};

use crate::{error::ErrorKind, key::Key, token::FencingToken, validity::LossReason};

/// The observers of one locker, in the order in which they were installed.
pub(crate) type Observers = Arc<[Arc<dyn Observer>]>;

/// A hook that is called when locks are acquired, released or lost. Install one with
/// [`Locker::observed`](crate::Locker::observed).
///
/// All methods do nothing by default. They run on the task that uses the lock, including while a guard is dropped, so
/// they must not block or panic.
///
/// For metrics, use the observer in the `lock-metrics` crate. For `tracing` events, use [`Traced`](crate::Traced).
///
/// # What counts as an acquire
///
/// Each call of your application is one acquire, however many requests and retries it takes. These are the details:
///
/// - A semaphore is reported under its name, and so is a call that uses the key of one of its permits directly.
///   [`acquire_many`](crate::Permits::acquire_many) is one acquire, and each of its permits ends separately.
/// - [`lock_all`](crate::Locker::lock_all) is one acquire per key. Attempts that it releases again before waiting are
///   not reported.
/// - [`once`](crate::Locker::once) reads the run history first. If the run is already done, there is no acquire. If
///   that read fails the call, it is reported as a failed acquire. If another process completes the run while this
///   call waits, the acquire can be reported as [`GivenUp`](AcquireOutcome::GivenUp).
/// - [`lead`](crate::Locker::lead) and [`campaign`](crate::Locker::campaign) don't return during an outage, so they
///   report a failed acquire about once per TTL.
///
/// # Examples
///
/// ```
/// use lock_core::{AnyLocker, observe::{HoldEnd, HoldOutcome, Observer}};
///
/// /// Reports locks that were lost or nearly lost.
/// struct Alarm;
///
/// impl Observer for Alarm {
///     fn hold_ended(&self, hold: &HoldEnd<'_>) {
///         match (hold.outcome, hold.least_remaining) {
///             (HoldOutcome::Lost(reason), _) => eprintln!("{} was lost: {reason}", hold.key),
///             (_, Some(left)) if left.as_secs() < 3 => eprintln!("{} was nearly lost: {left:?}", hold.key),
///             _ => {}
///         }
///     }
/// }
///
/// fn with_alarm(locks: &AnyLocker) -> AnyLocker {
///     AnyLocker::new(locks.observed(Alarm))
/// }
/// ```
#[doc(alias("metrics", "hook", "listener"))]
pub trait Observer: Send + Sync + 'static {
    /// Called when a call to acquire `key` starts.
    fn acquire_began(&self, key: &Key) {
        let _ = key;
    }

    /// Called when an acquire call finishes or is cancelled. Every [`acquire_began`](Self::acquire_began) is followed
    /// by one such call.
    fn acquire_ended(&self, acquire: &AcquireEnd<'_>) {
        let _ = acquire;
    }

    /// Called exactly once for each acquired lock, when it is released, detached or found to be lost.
    ///
    /// A loss is not reported until something checks the guard. That happens when you query the guard or release it,
    /// and while [`run`](crate::LockGuard::run) or [`lost`](crate::LockGuard::lost) is waiting.
    fn hold_ended(&self, hold: &HoldEnd<'_>) {
        let _ = hold;
    }

    /// Called when a run of the [scheduled job](crate::Locker::once) `key` is recorded as done.
    fn run_done(&self, key: &Key) {
        let _ = key;
    }
}

/// The event for a finished acquire call, passed to [`Observer::acquire_ended`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct AcquireEnd<'a> {
    /// The requested key, or the name of the semaphore.
    pub key: &'a Key,
    /// Whether the call was for a shared lock.
    pub is_shared: bool,
    /// How long the call took, including any waiting.
    pub duration: Duration,
    /// What the call returned.
    pub outcome: AcquireOutcome,
    /// The number of locks that the call acquired. [`Observer::hold_ended`] is called for each of them. Only
    /// [`acquire_many`](crate::Permits::acquire_many) and its variants acquire more than one.
    pub count: usize,
}

/// The result of an acquire call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AcquireOutcome {
    /// The lock was acquired, with this fencing token. For several permits, it is the token of one of them.
    Acquired(FencingToken),
    /// Another client held the lock for as long as the caller was willing to wait.
    Busy,
    /// The call failed with an error of this kind.
    Failed(ErrorKind),
    /// The call was cancelled by dropping its future.
    GivenUp,
}

/// The event for a lock that is no longer held, passed to [`Observer::hold_ended`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct HoldEnd<'a> {
    /// The key that was held, or the name of the semaphore.
    pub key: &'a Key,
    /// The [permit index](crate::Permit::slot), if the lock was a permit.
    pub slot: Option<usize>,
    /// Whether it was a shared lock.
    pub is_shared: bool,
    /// The lock's fencing token.
    pub fencing_token: FencingToken,
    /// How long the lock was held.
    pub duration: Duration,
    /// Whether the lock was released, dropped, detached or lost.
    pub outcome: HoldOutcome,
    /// How close the lock came to expiring. See [`LockGuard::least_remaining`](crate::LockGuard::least_remaining).
    pub least_remaining: Option<Duration>,
}

/// Why a lock is no longer held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HoldOutcome {
    /// The lock was released, and the release was confirmed.
    Released,
    /// The lock is being released in the background, because the guard was dropped or the release was not confirmed.
    Dropped,
    /// The lock was lost.
    Lost(LossReason),
    /// The lock was [detached](crate::LockGuard::detach) for this long. A detach that was not confirmed counts as
    /// [`Dropped`](Self::Dropped).
    Detached(Duration),
}

/// Lets you share one observer between several lockers and the rest of your application.
#[deny(clippy::missing_trait_methods)]
impl<O: Observer + ?Sized> Observer for Arc<O> {
    fn acquire_began(&self, key: &Key) {
        O::acquire_began(self, key);
    }

    fn acquire_ended(&self, acquire: &AcquireEnd<'_>) {
        O::acquire_ended(self, acquire);
    }

    fn hold_ended(&self, hold: &HoldEnd<'_>) {
        O::hold_ended(self, hold);
    }

    fn run_done(&self, key: &Key) {
        O::run_done(self, key);
    }
}
