//! Reports one of the application's acquire calls to the observers of its locker.
//!
//! Only the public methods do this. A backend can't, because it sees the attempts and not the call that they serve.

use std::{slice, sync::Arc};

use crate::{
    claim::Mode,
    error::{Error, ErrorKind, Result},
    guard::LockGuard,
    key::Key,
    observe::{AcquireEnd, AcquireOutcome, Observers, hold::ObservedHold},
    util::clock::BootInstant,
};

/// What an acquire call returns if it doesn't fail.
pub(crate) trait Acquired {
    /// Returns the locks that the call has acquired, which are none if the key was busy.
    fn guards_mut(&mut self) -> &mut [LockGuard];
}

impl Acquired for LockGuard {
    fn guards_mut(&mut self) -> &mut [LockGuard] {
        slice::from_mut(self)
    }
}

impl<T: Acquired> Acquired for Option<T> {
    fn guards_mut(&mut self) -> &mut [LockGuard] {
        self.as_mut().map_or(&mut [], T::guards_mut)
    }
}

/// An acquire call in progress. Without observers, this is a null pointer.
#[must_use]
pub(crate) struct ObservedCall(Option<Box<Report>>);

impl ObservedCall {
    /// Reports the start of a call for the key or the semaphore `name`.
    #[inline]
    pub(crate) fn begin(observers: Option<&Observers>, name: &str, mode: Mode) -> Self {
        Self(observers.and_then(|observers| Report::begin(observers, name, mode)))
    }

    /// Reports the `result` of the call, and makes its locks report their end too.
    #[inline]
    pub(crate) fn end<T: Acquired>(self, result: Result<T>) -> Result<T> {
        let Some(report) = self.0 else { return result };
        // The result is only borrowed on this path, so that it can stay in registers on the other.
        let mut reported = result;
        report.end(reported.as_mut().map(T::guards_mut).map_err(|error| &*error));
        reported
    }

    /// Counts the duration of the call from `started_at`.
    pub(crate) fn since(mut self, started_at: BootInstant) -> Self {
        if let Some(report) = &mut self.0 {
            report.started_at = started_at;
        }
        self
    }

    /// Reports that the call has failed before it could try the lock.
    pub(crate) fn fail(self, error: &Error) {
        if let Some(report) = self.0 {
            report.end(Err(error));
        }
    }
}

/// Reports its outcome when it is dropped, so that a cancelled call is reported too.
struct Report {
    observers: Observers,
    key: Key,
    is_shared: bool,
    started_at: BootInstant,
    outcome: AcquireOutcome,
    count: usize,
}

impl Report {
    /// Returns `None` if `name` is not a valid key.
    fn begin(observers: &Observers, name: &str, mode: Mode) -> Option<Box<Self>> {
        let key = Key::new(name).ok()?;
        // An application can use the key of a permit directly, for example to resume it.
        let key = key.semaphore().and_then(|name| Key::new(name).ok()).unwrap_or(key);
        observers.iter().for_each(|observer| observer.acquire_began(&key));
        Some(Box::new(Self {
            observers: Arc::clone(observers),
            key,
            is_shared: mode == Mode::Shared,
            started_at: BootInstant::now(),
            outcome: AcquireOutcome::GivenUp,
            count: 0,
        }))
    }

    fn end(mut self, result: Result<&mut [LockGuard], &Error>) {
        self.outcome = match &result {
            Ok([first, ..]) => AcquireOutcome::Acquired(first.fencing_token()),
            Err(error) if error.kind() != ErrorKind::Busy => AcquireOutcome::Failed(error.kind()),
            _ => AcquireOutcome::Busy,
        };
        for guard in result.unwrap_or_default() {
            guard.wrap_hold(|hold| ObservedHold::wrap(hold, &self.key, &self.observers));
            self.count += 1;
        }
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        let Self { ref key, is_shared, outcome, count, .. } = *self;
        let duration = BootInstant::now().since(self.started_at);
        let end = AcquireEnd { key, is_shared, duration, outcome, count };
        self.observers.iter().for_each(|observer| observer.acquire_ended(&end));
    }
}
