#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod asked;
mod batch;
mod claims;
mod earlier;
mod handshake;
mod holders;
mod lacking;
mod listener;
mod movable;
mod names;
mod old_names;
mod queues;
mod recovery;
mod releases;
mod renewals;
mod requests;
mod servers;
mod store;
mod undone;
mod unfinished;
mod voter;
mod votes;

pub use lock_core::{
    self, AnyLocker, Backoff, Capabilities, Error, ErrorKind, Evict, Eviction, FencingToken, Identity, Key,
    LockGuard, LockHolder, Locker, LossReason, MultiGuard, Options, Permit, Permits, Result, Term,
};
pub use lock_redis::Target;
pub use redis;

#[expect(deprecated, reason = "they are there for programs that use them")]
pub use crate::old_names::{LeaseOptions, Redlock};
pub use crate::store::RedlockStore;

use lock_core::backend::Leased;

use crate::names::RedlockNames;

/// Locks on a majority of independent Redis servers. Cheap to clone; clones share everything, connections too.
///
/// This type dereferences to [`Locker`], which has `try_lock`, `lock`, `try_lock_for` and `close`.
///
/// # Examples
///
/// See [`connect`](Self::connect).
#[derive(Clone, Debug)]
pub struct RedlockLocker(Locker<Leased<RedlockStore>>);

impl RedlockLocker {
    /// Connects to `targets`, each an address such as `redis://127.0.0.1:6379`, a [`redis::Client`], or a [`Target`]:
    /// an odd number of servers, at least three, that share nothing and do not replicate each other.
    ///
    /// A majority of the servers must be reachable; the other servers are connected to later. The first time that
    /// servers are used together, all of them must be reachable, since new servers look the same as servers that lost
    /// their data.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidInput`]: an address or the options cannot work, the number of servers is even or below
    ///   three, or two addresses lead to the same server.
    /// - [`ErrorKind::Unavailable`]: no majority of the servers can be connected to, or no majority has its votes. The
    ///   first is certain after three and a half request timeouts at the latest, since connecting takes several round
    ///   trips. Asking the servers what they remember takes up to two more request timeouts, and each server of a new
    ///   set that falls silent during the setup takes another.
    /// - [`ErrorKind::Auth`]: wrong user or password for a server.
    /// - [`ErrorKind::UnsafeConfig`]: a server may evict locks, or too many servers lost their data. A new set whose
    ///   setup was interrupted looks the same.
    /// - [`ErrorKind::Unexpected`]: the program that answers is not Redis.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use lock_redlock::{Options, RedlockLocker};
    ///
    /// # async fn example() -> lock_redlock::Result<()> {
    /// let servers = ["redis://one.example", "redis://two.example", "redis://three.example"];
    /// let locks = RedlockLocker::connect(servers, Options::default()).await?;
    /// if let Some(guard) = locks.try_lock("orders/42").await? {
    ///     println!("ours, with token {}", guard.fencing_token());
    ///     guard.release().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn connect<T>(targets: impl IntoIterator<Item = T>, options: Options) -> Result<Self>
    where
        T: TryInto<Target>,
        Error: From<T::Error>,
    {
        let targets = targets.into_iter().map(TryInto::try_into).collect::<Result<Vec<Target>, _>>()?;
        let store = RedlockStore::connect(targets, RedlockNames::new(&options)?, &options, None).await?;
        Ok(Self(Locker::new(Leased::new(store, &options)?)))
    }

    /// Returns the name under which each server keeps the lock on `key`, for a look with `redis-cli`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`]: `key` is not a valid key.
    pub fn name_in_redis(&self, key: &str) -> Result<String> {
        Ok(self.0.backend().store().names(&Key::new(key)?).lock().to_owned())
    }
}

lock_core::deref_to_locker!(RedlockLocker, Leased<RedlockStore>, new);
