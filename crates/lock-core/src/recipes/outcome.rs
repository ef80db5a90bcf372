//! Running work under locks. Every scoped form, async or blocking, gets an [`Outcome`], releases its locks, and then
//! turns the outcome into its result.

use std::{
    future,
    panic::{self, AssertUnwindSafe},
    pin::Pin,
    thread,
};

use futures_util::FutureExt;

use crate::{
    error::{Error, ErrorKind, Result},
    guard::LockGuard,
    nesting::HeldKeys,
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
    pub(crate) async fn of_async(
        guards: &[LockGuard],
        lost: impl Future<Output = ()>,
        mut work: Pin<&mut impl Future<Output = Result<T, E>>>,
    ) -> Self {
        let mut keys = held_keys(guards);
        let work = future::poll_fn(|context| keys.enter(|| work.as_mut().poll(context)));
        let caught = tokio::select! {
            biased;
            () = lost => Ok(None),
            caught = AssertUnwindSafe(work).catch_unwind() => caught.map(Some),
        };
        Self::new(guards, caught)
    }

    /// Calls `work` under `guards`, unless one of them is already lost.
    pub(crate) fn of_blocking(guards: &[LockGuard], work: impl FnOnce() -> Result<T, E>) -> Self {
        let work = || guards.iter().all(LockGuard::is_held).then(|| held_keys(guards).enter(work));
        Self::new(guards, panic::catch_unwind(AssertUnwindSafe(work)))
    }

    /// `Ok(None)` means that the work was cancelled, or was never started.
    fn new(guards: &[LockGuard], caught: thread::Result<Option<Result<T, E>>>) -> Self {
        Self(caught.map(|output| match (output, guards.iter().find(|guard| !guard.is_held())) {
            (Some(Err(error)), _) => Err(error),
            (Some(Ok(value)), None) => Ok(value),
            (_, lost) => Err(lost.unwrap_or(&guards[0]).lost_error().into()),
        }))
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
        warn_if_unconfirmed(&released);
        self.finish(
            released.or_else(|error| if error.kind() == ErrorKind::Lost { Err(error) } else { Ok(()) }),
        )
    }
}

fn held_keys(guards: &[LockGuard]) -> HeldKeys {
    HeldKeys::new(guards.iter().filter_map(|guard| Some((guard.locker()?, guard.key().clone()))))
}

/// Logs a release that failed and that the caller won't be told about. The backend has already logged a loss.
pub(crate) fn warn_if_unconfirmed(released: &Result<()>) {
    if let Err(error) = released
        && error.kind() != ErrorKind::Lost
    {
        tracing::warn!(%error, "cannot release the lock after the work finished; retrying in the background");
    }
}
