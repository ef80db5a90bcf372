//! Changing the number of permits while callers are waiting.

use crate::{
    backend::{permit_queue::Semaphore, traits::WaitingBackend},
    error::Result,
    key::Key,
    permits::{Count, Permits, queued::MAX_TICKETS, wait::contend},
    runtime::{
        background::{background_runtime, shared_runtime},
        priority::low_priority,
    },
};

impl<B: WaitingBackend> Permits<B> {
    /// Changes the number of permits for this value and its clones. Sends no request.
    ///
    /// The calls that are already waiting use the new count, and those to `acquire` keep their order. A count of 0
    /// pauses the semaphore: `acquire` waits until you raise the count again, and `try_acquire` fails with
    /// [`Busy`](crate::ErrorKind::Busy).
    ///
    /// The count is not stored on the servers. Keep it in your configuration or database, and call this method in every
    /// process. A value that you get from another call to [`permits`](crate::Locker::permits) has its own count.
    ///
    /// # What is not guaranteed
    ///
    /// - Holders keep their permits. If you lower the count to 2, holders with an [index](crate::Permit::slot) of 2 or
    ///   more don't count toward it, so there can be more than two holders until they have finished.
    /// - A call whose request is already in flight can still get a permit under the previous count.
    /// - If you lower the count, a waiting [`acquire_many`](Self::acquire_many) starts over at the back of the queue.
    /// - If you lower the count, the waiters of other processes can overtake those of this one. If you raise it, the
    ///   oldest waiters keep their positions, but only for the permits that they could already use.
    /// - If the count changes faster than the servers respond, the added permits can stay unused for a few seconds.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_core::{Permits, Result};
    /// use tokio::sync::watch;
    ///
    /// async fn follow_limit(exports: &Permits, mut limit: watch::Receiver<usize>) -> Result<()> {
    ///     while limit.changed().await.is_ok() {
    ///         exports.set_count(*limit.borrow_and_update())?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// The count is unchanged after an error.
    ///
    /// - [`InvalidInput`](crate::ErrorKind::InvalidInput): `count` is above the backend's
    ///   [limit](crate::inspect::Capabilities::max_permits), or the semaphore's name is empty or too long.
    /// - [`Unsupported`](crate::ErrorKind::Unsupported): a [secondary lock](crate::Locker::also_locking) doesn't allow
    ///   this count.
    #[doc(alias("resize", "add_permits", "forget_permits", "pause"))]
    pub fn set_count(&self, count: usize) -> Result<()> {
        let next = self.semaphore_with(count)?;
        let runtime = background_runtime().or_else(|_| shared_runtime())?;
        // A new list joins the servers' queue at the back, so frequent changes would starve its waiters. Those that
        // have a ticket therefore also stay in their list, if they may still use all of its permits.
        let may_stay = |list: &Key| match Semaphore::of_wait_key(list).count() {
            lower if lower < count => lower.min(MAX_TICKETS),
            _ => 0,
        };
        // The waiters move while the count is locked, so that concurrent changes leave them in the list of the last
        // one.
        self.shared.count.send_modify(|stored| {
            // No caller can be waiting with an invalid count.
            let previous = self.semaphore_with(stored.current).unwrap_or_else(|_| next.clone());
            *stored =
                Count { current: count, highest: stored.highest.max(previous.count()).max(count).max(1) };
            let waiters = self.locks.permit_waiters();
            if let Some(contender) =
                waiters.move_group(&self.shared.waiters, &previous.wait_key(), &next.wait_key(), may_stay)
            {
                runtime.spawn(low_priority(contend(self.locks.clone(), contender, false)));
            }
        });
        Ok(())
    }
}
