//! Chooses between the background runtime and the runtime in which a locker was created.

use tokio::runtime::{self, Handle};

use crate::runtime::background::caller_runtime;

/// One value for the background runtime, and a second one for the [caller's runtime](caller_runtime) if there is one.
///
/// Renewals must not wait for the application's threads, so they use connections in the background runtime. Requests
/// from the caller's runtime use connections in that runtime, which saves each of them a trip through another thread.
#[derive(Debug)]
pub struct PerRuntime<T> {
    background: T,
    caller: Option<(runtime::Id, T)>,
}

impl PerRuntime<Handle> {
    /// Returns the runtimes of a locker that is created now.
    #[must_use]
    pub fn new(background: &Handle) -> Self {
        let caller: Option<Handle> = caller_runtime(background);
        Self { background: background.clone(), caller: caller.map(|caller| (caller.id(), caller)) }
    }
}

impl<T> PerRuntime<T> {
    /// Creates another value for each of the same runtimes.
    pub fn map<U>(&self, create: impl Fn(&T) -> U) -> PerRuntime<U> {
        let caller = self.caller.as_ref().map(|(id, value)| (*id, create(value)));
        PerRuntime { background: create(&self.background), caller }
    }

    /// Returns the value for the background runtime.
    pub fn background(&self) -> &T {
        &self.background
    }

    /// Returns the value for the caller's runtime, wherever this is called.
    pub fn caller(&self) -> Option<&T> {
        self.caller.as_ref().map(|(_, value)| value)
    }

    /// Returns the value for the caller's runtime, but only if this is called in that runtime.
    pub fn caller_if_current(&self) -> Option<&T> {
        let (id, value) = self.caller.as_ref()?;
        Handle::try_current().is_ok_and(|current| current.id() == *id).then_some(value)
    }
}
