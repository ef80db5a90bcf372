//! How long a lock is valid: until a deadline that renewals extend. A lost lock never becomes valid again.
//!
//! The state of a [`Validity`] is a single atomic number: the deadline, or `ENDED`. A renewal moves the deadline
//! forward (`extend`). It moves backward if a server keeps the lease for less time than was granted (`cap`). A loss
//! that the servers report replaces it with `ENDED` (`end`).
//!
//! - `ENDED` is final. `extend` never replaces it, and `cap` can't, because `ENDED` is the smallest number.
//! - No task has to run at the deadline, because every query compares the deadline with the clock. If it has passed,
//!   the query replaces it with `ENDED` before returning. If a renewal wins that race, the replacement fails and the
//!   query starts over. A lock that was reported as lost is therefore never valid again.
//! - A lock in a session has its own `Validity`, which refers to the session's. Both must be valid, so losing a session
//!   invalidates all of its locks in a single step.
//! - `ended` registers for notifications before it reads the clock, so it can't miss a later change.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{sync::Notify, time};

use crate::util::clock::{BootInstant, MAX_SLEEP};

/// Tracks how long a lock is guaranteed to be held. Once it is invalid, it never becomes valid again.
///
/// Every query reads the clock, so it does not depend on a task running in time. A process that was paused past the
/// deadline sees the loss on its first query after it resumes.
pub struct Validity {
    /// The deadline in nanoseconds of a [`BootInstant`], or [`ENDED`].
    until: AtomicU64,
    reason: OnceLock<LossReason>,
    ended: Notify,
    session: Option<Arc<Validity>>,
}

const ENDED: u64 = 0;

/// Why a lock was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LossReason {
    /// The lease expired before the servers acknowledged a renewal, for example because of a network failure or a
    /// paused process.
    Deadline,
    /// The server reported that this client no longer holds the key, because the lock expired there or was deleted or
    /// broken. Another client may hold it now.
    NotOwner,
    /// The server reported that the lock's session has expired or was closed.
    SessionEnded,
    /// The lock file was deleted or replaced.
    FileReplaced,
    /// The lock was not released within the [maximum hold time](crate::Options::with_max_hold).
    MaxHold,
}

impl fmt::Display for LossReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Deadline => "it expired before a renewal was acknowledged",
            Self::NotOwner => "it expired or was deleted on the server, and another client may hold it now",
            Self::SessionEnded => "its session expired or was closed on the server",
            Self::FileReplaced => "its lock file was deleted or replaced",
            Self::MaxHold => "it was not released within the maximum hold time",
        })
    }
}

impl Validity {
    /// Creates a validity that expires at `deadline`.
    #[must_use]
    pub fn until(deadline: BootInstant) -> Self {
        Self {
            until: AtomicU64::new(deadline.as_nanos().max(1)),
            reason: OnceLock::new(),
            ended: Notify::new(),
            session: None,
        }
    }

    /// Creates a validity that lasts as long as `session`, or until you call [`end`](Self::end).
    #[must_use]
    pub fn within(session: Arc<Self>) -> Self {
        Self { session: Some(session), ..Self::until(BootInstant::NEVER) }
    }

    /// Returns whether the lock is still valid. Once this has returned `false`, it always will.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.remaining() > Duration::ZERO
    }

    /// Returns the remaining time. This is zero once the lock is invalid, and `Duration::MAX` if there is no deadline.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        let session = self.session.as_ref().map_or(Duration::MAX, |session| session.remaining());
        self.own_remaining().min(session)
    }

    fn own_remaining(&self) -> Duration {
        let until = self.until.load(Ordering::Acquire);
        if BootInstant::from_nanos(until) == BootInstant::NEVER {
            return Duration::MAX;
        }
        let remaining = BootInstant::from_nanos(until).since(BootInstant::now());
        if remaining.is_zero() && !self.expire(until) {
            // Another thread has changed the deadline since the load.
            return self.own_remaining();
        }
        remaining
    }

    /// Replaces the expired deadline `until` with [`ENDED`], so that a late extension can't revive the lock. Returns
    /// `false` if the deadline is no longer `until`.
    fn expire(&self, until: u64) -> bool {
        until == ENDED
            || (self.until.compare_exchange(until, ENDED, Ordering::AcqRel, Ordering::Acquire).is_ok()
                && self.notify_loss())
    }

    fn notify_loss(&self) -> bool {
        self.ended.notify_waiters();
        true
    }

    /// Extends the deadline, unless it is already later than `deadline`. Returns `false` if the lock is already
    /// invalid.
    pub fn extend(&self, deadline: BootInstant) -> bool {
        let mut until = self.until.load(Ordering::Acquire);
        loop {
            if BootInstant::from_nanos(until) <= BootInstant::now() {
                return !self.expire(until) && self.extend(deadline);
            }
            let later = until.max(deadline.as_nanos());
            match self.until.compare_exchange_weak(until, later, Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) => return true,
                Err(current) => until = current,
            }
        }
    }

    /// Shortens the deadline, unless it is already earlier than `deadline`. An invalid lock stays invalid.
    ///
    /// Use this if a server turns out to keep a lease for less time than it granted.
    pub fn cap(&self, deadline: BootInstant) {
        self.until.fetch_min(deadline.as_nanos().max(1), Ordering::AcqRel);
        // Wake the tasks that are sleeping until the old deadline, so that they read the new one.
        self.ended.notify_waiters();
    }

    /// Invalidates the lock immediately. If its deadline has already passed, the reason is
    /// [`Deadline`](LossReason::Deadline) instead of `reason`.
    pub fn end(&self, reason: LossReason) {
        if !self.own_remaining().is_zero() {
            // The reason comes first, so that every query that sees the loss also sees its reason.
            let _ = self.reason.set(reason);
            self.until.store(ENDED, Ordering::Release);
            self.ended.notify_waiters();
        }
    }

    /// Returns why the lock was lost, or `None` if it is still valid.
    #[must_use]
    pub fn reason(&self) -> Option<LossReason> {
        if !self.own_remaining().is_zero() {
            return self.session.as_ref()?.reason();
        }
        Some(*self.reason.get_or_init(|| LossReason::Deadline))
    }

    /// Waits until the lock is invalid. Returns immediately if it already is.
    ///
    /// This requires a tokio runtime with timers enabled. The future can complete late if the runtime is overloaded,
    /// whereas [`is_valid`](Self::is_valid) is always accurate.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn ended(&self) {
        loop {
            let ended = self.ended.notified();
            let session_ended =
                self.session.as_ref().map_or(&self.ended, |session| &session.ended).notified();
            let remaining = self.remaining();
            if remaining.is_zero() {
                return;
            }
            tokio::select! {
                () = ended => {}
                () = session_ended => {}
                // A lock without a deadline needs no timer, which would make a long sleep in paused time slow.
                () = time::sleep(remaining.min(MAX_SLEEP)), if remaining != Duration::MAX => {}
            }
        }
    }
}

impl fmt::Debug for Validity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Validity").field("remaining", &self.remaining()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn a_passed_deadline_is_never_revived() {
        let validity = Validity::until(BootInstant::now());
        assert!(!validity.extend(BootInstant::now().after(LONG)), "a response before the first query");
        assert!(!validity.is_valid());
        assert!(!validity.extend(BootInstant::now().after(LONG)), "a response after a query");
        assert_eq!(validity.reason(), Some(LossReason::Deadline));
    }

    #[test]
    fn a_deadline_that_passed_unnoticed_is_the_reason() {
        let validity = Validity::until(BootInstant::now());
        validity.end(LossReason::SessionEnded);
        assert_eq!(validity.reason(), Some(LossReason::Deadline));
    }

    #[test]
    fn an_extension_never_shortens() {
        let validity = Validity::until(BootInstant::now().after(LONG));
        assert!(validity.extend(BootInstant::now().after(LONG / 2)));
        assert!(validity.remaining() > LONG / 2);
        assert_eq!(validity.reason(), None);
    }

    #[tokio::test]
    async fn cap_shortens_the_deadline_and_wakes_waiters_but_never_revives() {
        let validity = Validity::until(BootInstant::now().after(LONG));
        tokio::join!(validity.ended(), async { validity.cap(BootInstant::now()) });
        assert_eq!(validity.reason(), Some(LossReason::Deadline));
        validity.cap(BootInstant::now().after(LONG));
        assert!(!validity.is_valid());
    }

    #[test]
    fn loss_is_final_and_keeps_its_first_reason() {
        let validity = Validity::until(BootInstant::now().after(LONG));
        validity.end(LossReason::NotOwner);
        validity.end(LossReason::Deadline);
        assert!(!validity.extend(BootInstant::now().after(LONG)));
        assert_eq!(validity.reason(), Some(LossReason::NotOwner));
    }

    #[tokio::test]
    async fn lock_is_lost_no_later_than_its_session() {
        let session = Arc::new(Validity::until(BootInstant::now().after(LONG)));
        let first = Validity::within(Arc::clone(&session));
        let second = Validity::within(Arc::clone(&session));
        assert!(first.remaining() <= LONG);
        first.end(LossReason::NotOwner);
        assert!(!first.is_valid() && second.is_valid() && session.is_valid());

        tokio::join!(second.ended(), async { session.end(LossReason::SessionEnded) });
        assert_eq!(second.reason(), Some(LossReason::SessionEnded));
        assert_eq!(first.reason(), Some(LossReason::NotOwner));
    }
}
