//! Compares a lock with the earlier locks that it conflicts with. Two shared locks don't conflict.

/// The maximum of a value, such as the token, over the locks of one key.
#[derive(Default)]
pub(super) struct Maximum<T> {
    all: Option<T>,
    exclusive: Option<T>,
}

impl<T: Copy + Ord> Maximum<T> {
    pub(super) fn add(&mut self, is_shared: bool, value: T) {
        self.all = self.all.max(Some(value));
        if !is_shared {
            self.exclusive = self.exclusive.max(Some(value));
        }
    }

    /// Returns the maximum over the locks that conflict with a shared or an exclusive lock.
    pub(super) fn conflicting(&self, is_shared: bool) -> Option<T> {
        if is_shared { self.exclusive } else { self.all }
    }
}
