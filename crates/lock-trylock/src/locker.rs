//! The locker that users call.

use lock_core::{__private::already_held, Key, LockGuard, Locker, Result, inspect::Capabilities};

use crate::store::TryBackend;

/// An in-process locker that never waits for a lock.
///
/// It is cheap to clone. Clones share the same locks, but separately created lockers do not.
///
/// It dereferences to [`Locker`], which has the async methods. If you convert it into an
/// [`AnyLocker`](lock_core::AnyLocker), methods that wait, such as `lock` and `lock_timeout`, fail with
/// [`Unsupported`](lock_core::ErrorKind::Unsupported).
///
/// # Examples
///
/// ```
/// use lock_trylock::{ErrorKind, TryLocker};
///
/// let locks = TryLocker::new();
/// let guard = locks.try_lock_now("orders/42")?;
/// assert_eq!(locks.try_lock_now("orders/42").unwrap_err().kind(), ErrorKind::Busy);
/// drop(guard);
/// let _again = locks.try_lock_now("orders/42")?;
/// # Ok::<(), lock_trylock::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct TryLocker(Locker<TryBackend>);

impl TryLocker {
    /// What this backend supports and guarantees.
    pub const CAPABILITIES: Capabilities = crate::store::CAPABILITIES;

    /// Creates a locker in which all keys are free.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The synchronous version of [`try_lock`](Locker::try_lock). It never blocks, so you can also call it from async
    /// code.
    ///
    /// # Errors
    ///
    /// - [`Busy`](lock_core::ErrorKind::Busy): the key is held.
    /// - [`InvalidInput`](lock_core::ErrorKind::InvalidInput): `key` is empty or too long (see [`Key`]).
    /// - [`Closed`](lock_core::ErrorKind::Closed): [`close`](Locker::close) was called.
    pub fn try_lock_now(&self, key: &str) -> Result<LockGuard> {
        self.backend().try_now(Key::new(key)?)?.ok_or_else(|| already_held(key))
    }

    /// Returns the number of keys that are held. The count is approximate while other threads are acquiring or
    /// releasing locks.
    #[must_use]
    pub fn keys_in_use(&self) -> usize {
        self.backend().keys_in_use()
    }
}

lock_core::deref_to_locker!(TryLocker, TryBackend, try_only);
