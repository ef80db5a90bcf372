//! Running work under locks. Every scoped form, async or blocking, gets an [`Outcome`], releases its locks, and then
//! turns the outcome into its result.

use std::{
    future,
    panic::{self, AssertUnwindSafe},
    pin::Pin,
    task::{Context, Poll},
    thread,
};

use crate::{
    error::{Error, ErrorKind, Result},
    guard::LockGuard,
    nesting::{self, Scope},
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
        let scope = Scope::of(guards);
        future::poll_fn(move |context| {
            match panic::catch_unwind(AssertUnwindSafe(|| {
                poll_work(&scope, lost.as_mut(), work.as_mut(), context)
            })) {
                Ok(poll) => poll.map(|output| Self(Ok(check_held(guards, output)))),
                Err(payload) => Poll::Ready(Self(Err(payload))),
            }
        })
    }

    /// Calls `work` under `guards`, unless one of them is already lost.
    pub(crate) fn of_blocking(guards: &[LockGuard], work: impl FnOnce() -> Result<T, E>) -> Self {
        let locks = Scope::of(guards).locks();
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

/// Polls `work` inside `scope`, or returns `None` if `lost` has completed.
#[inline]
pub(crate) fn poll_work<F: Future>(
    scope: &Scope<'_>,
    lost: Pin<&mut impl Future>,
    work: Pin<&mut F>,
    context: &mut Context<'_>,
) -> Poll<Option<F::Output>> {
    if lost.poll(context).is_ready() {
        return Poll::Ready(None);
    }
    nesting::inside(scope.locks(), || work.poll(context).map(Some))
}

/// Turns the output of work that has just stopped into its result. `None` means that a loss has cancelled the work.
#[inline]
pub(crate) fn check_held<T, E: From<Error>>(
    guards: &[LockGuard],
    output: Option<Result<T, E>>,
) -> Result<T, E> {
    // The work may have blocked the thread past a deadline and then finished in the same poll.
    match (output, guards.iter().find(|guard| !guard.is_held())) {
        (Some(Err(error)), _) => Err(error),
        (Some(Ok(value)), None) => Ok(value),
        (_, lost) => Err(lost.unwrap_or(&guards[0]).lost_error().into()),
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
