//! Leadership as a value that the rest of an application can query.

use std::future;

use tokio::sync::watch;

use crate::recipes::leader::Term;

/// Lets any task or thread ask whether this process is the leader. Clones share their state.
///
/// Create one for each key, and make [`hold`](Self::hold) the work of [`lead`](crate::Locker::lead). Every query checks
/// the lease's deadline, so there is no flag that could stay set after a loss. The result can still be out of date by
/// the time you act on it, because [leaders can overlap](crate::Locker::lead).
///
/// This type doesn't run the election, so you have to handle the error that `lead` returns. To step down, drop the
/// future of `lead`.
///
/// # Examples
///
/// ```
/// use lock_core::{AnyLocker, Leadership, Result};
///
/// async fn run_election(locks: &AnyLocker, leadership: &Leadership) -> Result<()> {
///     locks.lead("scheduler", |term| leadership.hold(term)).await
/// }
///
/// fn status(leadership: &Leadership) -> &'static str {
///     if leadership.is_leader() { "leader" } else { "follower" }
/// }
///
/// async fn log_changes(leadership: &Leadership) {
///     loop {
///         let term = leadership.elected().await;
///         println!("became the leader");
///         term.lost().await;
///         println!("no longer the leader");
///     }
/// }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Leadership(watch::Sender<Option<Term>>);

impl Leadership {
    /// Creates a value that reports no leadership until [`hold`](Self::hold) is called.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Publishes `term`, and never completes. To do other work as the leader too, `select!` on both futures.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. The term stays published until the lock is lost, or the work of `lead` has stopped.
    pub async fn hold(&self, term: Term) {
        self.0.send_replace(Some(term));
        future::pending().await
    }

    /// Returns whether this process is the leader. This sends no request.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(Term::is_held)
    }

    /// Returns the current term with its fencing token, or `None` if this process is not the leader.
    #[must_use]
    pub fn term(&self) -> Option<Term> {
        self.0.borrow().clone().filter(Term::is_held)
    }

    /// Waits until this process is the leader. This waits forever if `lead` has returned or was cancelled.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn elected(&self) -> Term {
        let mut changes = self.0.subscribe();
        loop {
            match self.term() {
                Some(term) => return term,
                None => _ = changes.changed().await,
            }
        }
    }
}
