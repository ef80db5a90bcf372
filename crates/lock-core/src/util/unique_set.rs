//! Lets only one caller at a time do something for a value.

use std::{collections::HashSet, hash::Hash};

use crate::util::mutex::Mutex;

pub(crate) struct UniqueSet<T>(Mutex<HashSet<T>>);

/// Removes its value from the set when it is dropped.
pub(crate) struct Member<'a, T: Eq + Hash>(&'a UniqueSet<T>, &'a T);

impl<T: Clone + Eq + Hash> UniqueSet<T> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(HashSet::new()))
    }

    /// Returns `None` if another caller has entered `value`.
    pub(crate) fn enter<'a>(&'a self, value: &'a T) -> Option<Member<'a, T>> {
        let is_new = self.0.lock().insert(value.clone());
        is_new.then(|| Member(self, value))
    }
}

impl<T: Eq + Hash> Drop for Member<'_, T> {
    fn drop(&mut self) {
        self.0.0.lock().remove(self.1);
    }
}
