//! Running work under locks. Every scoped form, async or blocking, gets an [`Outcome`], releases its locks, and then
//! turns the outcome into its result.

use std::{
    future,
    panic::{self, AssertUnwindSafe},
    pin::Pin,
    task::Poll,
    thread,
};

use crate::{
    error::{Error, ErrorKind, Result},
    guard::{LockGuard, check_held, poll_work},
    nesting,
};

/// The result of the work, or its panic.
///
/// A panic is caught because in `main` it would exit the process before a background release is sent. It is always
/// resumed, so no caller sees the state that it left behind.
#[must_use]
pub(crate) struct Outcome<T, E>(thread::Result<Result<T, E>>);

/// An [`Outcome`] without its value.
#[derive(Clone, Copy)]
pub(crate) enum Status {
    /// The work returned `Ok` while all locks were held.
    Succeeded,
    /// The work returned an error, or a lock was lost.
    Failed,
    Panicked,
}

impl<T, E: From<Error>> Outcome<T, E> {
    /// Polls `work` under `guards` until it finishes or `lost` completes. Drop `work` before you release the locks.
    pub(crate) fn of_async(
        guards: &[LockGuard],
        mut lost: Pin<&mut impl Future<Output = ()>>,
        mut work: Pin<&mut impl Future<Output = Result<T, E>>>,
    ) -> impl Future<Output = Self> {
        future::poll_fn(move |context| {
            match panic::catch_unwind(AssertUnwindSafe(|| {
                poll_work(guards, lost.as_mut(), work.as_mut(), context)
            })) {
                Ok(poll) => poll.map(|output| Self(Ok(check_held(guards, output)))),
                Err(payload) => Poll::Ready(Self(Err(payload))),
            }
        })
    }

    /// Calls `work` under `guards`, unless one of them is already lost.
    pub(crate) fn of_blocking(guards: &[LockGuard], work: impl FnOnce() -> Result<T, E>) -> Self {
        let locks = guards.iter().filter_map(LockGuard::lock_id);
        let work = || guards.iter().all(LockGuard::is_held).then(|| nesting::inside(locks, work));
        Self(panic::catch_unwind(AssertUnwindSafe(work)).map(|output| check_held(guards, output)))
    }

    pub(crate) fn status(&self) -> Status {
        match self.0 {
            Ok(Ok(_)) => Status::Succeeded,
            Ok(Err(_)) => Status::Failed,
            Err(_) => Status::Panicked,
        }
    }

    /// Resumes the panic, or returns the result of the work. An error in `cleanup` only replaces a success.
    pub(crate) fn finish(self, cleanup: Result<()>) -> Result<T, E> {
        let value = self.0.unwrap_or_else(|payload| panic::resume_unwind(payload))?;
        cleanup?;
        Ok(value)
    }

    /// Like [`finish`](Self::finish), but for the result of a release, which only counts if it reports a loss.
    pub(crate) fn after_release(self, released: Result<()>) -> Result<T, E> {
        self.finish(released.or_else(keep_loss))
    }
}

/// Logs a failed release that the caller won't be told about. The backend has already logged a loss.
pub(crate) fn warn_if_unconfirmed(released: Result<()>) {
    let _ = released.or_else(keep_loss);
}

/// Returns the error of a release if it is a loss, and logs any other.
#[cold]
fn keep_loss(error: Error) -> Result<()> {
    if error.kind() == ErrorKind::Lost {
        return Err(error);
    }
    tracing::warn!(%error, "cannot release the lock after the work finished; retrying in the background");
    Ok(())
}
