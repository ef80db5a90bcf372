//! A mutex that ignores poisoning, because guards that are dropped during a panic must still release their locks.

use std::sync::{MutexGuard, PoisonError};

#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(std::sync::Mutex<T>);

/// Clones the value into a new, independent mutex.
impl<T: Clone> Clone for Mutex<T> {
    fn clone(&self) -> Self {
        Self::new(self.lock().clone())
    }
}

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
