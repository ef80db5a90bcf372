//! Leadership as a value that the rest of an application can query.

use std::{future, marker::PhantomData};

use tokio::sync::watch;

use crate::{
    guard::LockGuard,
    recipes::leader::{Origin, Term},
};

/// Lets any task or thread ask whether this process is the leader. Clones share their state.
///
/// Create one for each key, and make [`hold`](Self::hold) the work of [`lead`](crate::Locker::lead). With
/// [`campaign`](crate::Locker::campaign) or in synchronous code, call [`publish_term`](LockGuard::publish_term) on the
/// guard instead.
///
/// Every query checks the lease's deadline, so there is no flag that could stay set after a loss. The result can still
/// be out of date by the time you act on it, because [leaders can overlap](crate::Locker::lead).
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
    /// Creates a value that reports no leadership until you call [`hold`](Self::hold) or
    /// [`publish_term`](LockGuard::publish_term).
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
    /// This sends no request.
    #[must_use]
    pub fn term(&self) -> Option<Term> {
        self.0.borrow().clone().filter(Term::is_held)
    }

    /// Waits until this process is the leader. This waits forever if the process has left the election.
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

impl LockGuard {
    /// Makes `leadership` report this process as the leader, until the lock is lost or the returned value is dropped.
    ///
    /// That value borrows the guard, so the term is always over before the lock can be released. Don't call this on a
    /// shared lock, because every reader would be a leader.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_core::{AnyLocker, Leadership, Result};
    ///
    /// async fn operate(locks: &AnyLocker, leadership: &Leadership) -> Result<()> {
    ///     let guard = locks.campaign("operator").await?;
    ///     guard
    ///         .run_and_release(async |guard| {
    ///             let _term = guard.publish_term(leadership);
    ///             run_controllers().await
    ///         })
    ///         .await
    /// }
    /// # async fn run_controllers() -> Result<()> { Ok(()) }
    /// ```
    ///
    /// The compiler rejects a release during the term:
    ///
    /// ```compile_fail,E0505
    /// # async fn example(guard: lock_core::LockGuard, leadership: &lock_core::Leadership) -> lock_core::Result<()> {
    /// let _term = guard.publish_term(leadership);
    /// guard.release().await
    /// # }
    /// ```
    pub fn publish_term(&self, leadership: &Leadership) -> PublishedTerm<'_> {
        let alive = watch::Sender::new(());
        // A lost guard must not replace the term of a newer one.
        if self.is_held() {
            leadership.0.send_replace(Some(Term::new(self, alive.subscribe(), Origin::PublishTerm)));
        }
        PublishedTerm { _alive: alive, guard: PhantomData }
    }
}

/// Returned by [`LockGuard::publish_term`]. The [`Term`] is over when you drop this value or lose the lock.
#[derive(Debug)]
#[must_use = "dropping this ends the term immediately; bind it to a name such as `_term`"]
pub struct PublishedTerm<'a> {
    _alive: watch::Sender<()>,
    guard: PhantomData<&'a LockGuard>,
}

// Without this, the compiler would end the borrow of the guard at the value's last use.
impl Drop for PublishedTerm<'_> {
    fn drop(&mut self) {}
}
