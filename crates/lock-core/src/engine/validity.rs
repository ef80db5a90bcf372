//! How long a lock is valid: until a deadline that renewals extend. A lost lock never becomes valid again.
//!
//! The state of a [`Validity`] is a single atomic number: the deadline, or `ENDED`. A renewal moves the deadline
//! forward (`extend`), a server that keeps the lease for less time than granted moves the deadline back (`cap`), and a
//! loss that servers report replaces the deadline by `ENDED` (`end`).
//!
//! - `ENDED` is final. `extend` refuses to replace `ENDED`, and `cap` cannot, since `ENDED` is the smallest number.
//! - No task has to be awake at the deadline. Each question compares the deadline with the clock. A question that finds
//!   the deadline passed replaces the deadline by `ENDED` before the answer is given. If a renewal comes first, the
//!   replacement fails, and the question looks again. So a hold that was reported as over is never valid again.
//! - A hold in a session has a `Validity` of its own, which refers to that of the session. The earlier end of the two
//!   counts, so the end of a session ends all its holds in a single step.
//! - `ended` registers for notices before looking at the clock, so no change after the look is missed.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{sync::Notify, time};

use crate::util::clock::{BootInstant, LONGEST_SLEEP};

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
}

impl fmt::Display for LossReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Deadline => "it expired before a renewal was acknowledged",
            Self::NotOwner => "it expired or was deleted on the server, and another client may hold it now",
            Self::SessionEnded => "its session expired or was closed on the server",
            Self::FileReplaced => "its lock file was deleted or replaced",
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
        let left = BootInstant::from_nanos(until).since(BootInstant::now());
        if left.is_zero() && !self.expire(until) {
            // Another thread has moved or ended the deadline since the load.
            return self.own_remaining();
        }
        left
    }

    /// Replaces the passed deadline `until` by [`ENDED`], so that no late extension can revive the hold. Returns
    /// `false` if the deadline is not `until` any more.
    fn expire(&self, until: u64) -> bool {
        until == ENDED
            || (self.until.compare_exchange(until, ENDED, Ordering::AcqRel, Ordering::Acquire).is_ok()
                && self.announce(LossReason::Deadline))
    }

    fn announce(&self, reason: LossReason) -> bool {
        let _ = self.reason.set(reason);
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
        // Tasks that sleep until the later deadline must look again.
        self.ended.notify_waiters();
    }

    /// Invalidates the lock immediately. If its deadline has already passed, the reason is
    /// [`Deadline`](LossReason::Deadline) instead of `reason`.
    pub fn end(&self, reason: LossReason) {
        if !self.own_remaining().is_zero() && self.until.swap(ENDED, Ordering::AcqRel) != ENDED {
            self.announce(reason);
        }
    }

    /// Returns why the lock was lost, or `None` if it is still valid.
    #[must_use]
    pub fn reason(&self) -> Option<LossReason> {
        // The reason is written just after the end. A question in between gets the usual reason, a passed deadline.
        if !self.own_remaining().is_zero() {
            return self.session.as_ref()?.reason();
        }
        Some(self.reason.get().copied().unwrap_or(LossReason::Deadline))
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
            let left = self.remaining();
            if left.is_zero() {
                return;
            }
            tokio::select! {
                () = ended => {}
                () = session_ended => {}
                () = time::sleep(left.min(LONGEST_SLEEP)) => {}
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
        assert!(!validity.extend(BootInstant::now().after(LONG)), "a reply that came before any look");
        assert!(!validity.is_valid());
        assert!(!validity.extend(BootInstant::now().after(LONG)), "a later reply");
        assert_eq!(validity.reason(), Some(LossReason::Deadline));
    }

    #[test]
    fn a_deadline_that_passed_unnoticed_is_the_reason() {
        let validity: Validity = Validity::until(BootInstant::now());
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
    async fn a_cap_shortens_and_wakes_and_revives_nothing() {
        let validity = Validity::until(BootInstant::now().after(LONG));
        tokio::join!(validity.ended(), async { validity.cap(BootInstant::now()) });
        assert_eq!(validity.reason(), Some(LossReason::Deadline));
        validity.cap(BootInstant::now().after(LONG));
        assert!(!validity.is_valid());
    }

    #[test]
    fn an_end_is_final_and_keeps_its_reason() {
        let validity = Validity::until(BootInstant::now().after(LONG));
        validity.end(LossReason::NotOwner);
        validity.end(LossReason::Deadline);
        assert!(!validity.extend(BootInstant::now().after(LONG)));
        assert_eq!(validity.reason(), Some(LossReason::NotOwner));
    }

    #[tokio::test]
    async fn what_lives_in_a_session_ends_with_it_or_before() {
        let session = Arc::new(Validity::until(BootInstant::now().after(LONG)));
        let (one, other) = (Validity::within(Arc::clone(&session)), Validity::within(Arc::clone(&session)));
        assert!(one.remaining() <= LONG);
        one.end(LossReason::NotOwner);
        assert!(!one.is_valid() && other.is_valid() && session.is_valid());

        tokio::join!(other.ended(), async { session.end(LossReason::SessionEnded) });
        assert_eq!(other.reason(), Some(LossReason::SessionEnded));
        assert_eq!(one.reason(), Some(LossReason::NotOwner));
    }
}
