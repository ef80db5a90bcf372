//! [`MysqlLocker`], the type that applications use.

#[cfg(doc)]
use lock_core::ErrorKind;
use lock_core::{
    Error, Locker, Options, Result,
    backend::{Leased, Precompiled},
    inspect::Capabilities,
};

use crate::{config::Target, store::MysqlStore};

/// Distributed locks in a MySQL or MariaDB database. Cloning is cheap, and clones share their connections.
///
/// Dereferences to [`Locker`], which provides `with_lock`, `lock`, `try_lock` and the other locking methods. The
/// [crate documentation](crate) has an example.
///
/// # Waiting
///
/// Waiters poll. A locker reads the row of a key about four times per second, and more often when it expects its turn
/// soon.
///
/// A waiter loses its position if it doesn't take the free key within half a second. Crashed waiters delay the next
/// handoff by at most four seconds, and several of them can change the order.
///
/// # Semaphores
///
/// A semaphore's waiters aren't served strictly in order, because each permit has its own queue. A waiter joins two of
/// these queues immediately, and the rest within eight seconds. Later clients can overtake it during that time, but it
/// doesn't starve.
///
/// # Concurrent requests
///
/// A locker has at most 128 requests in flight. The limit applies separately to calls that wait, to calls that don't,
/// and to releases.
///
/// # Tested clusters
///
/// We have tested Galera 26.4 with MariaDB 10.11, multi-primary Group Replication on MySQL 8.4 and 9.6, and switchovers
/// of a single-primary group on 8.4.
///
/// # Loss of the lock table
///
/// If `lock_lease` is dropped, a running locker waits one TTL for it to be restored, and then creates it as `connect`
/// does. Without the permission for that, its calls fail with `Auth`.
#[derive(Clone, Debug)]
pub struct MysqlLocker(Locker<Leased<MysqlStore>>);

impl MysqlLocker {
    /// What this backend supports and guarantees.
    pub const CAPABILITIES: Capabilities = crate::store::CAPABILITIES;

    /// Connects to `target`, which is a URL such as `mysql://app@127.0.0.1/shop`, or a [`Target`].
    ///
    /// This creates the tables if they are missing. With [`Options::with_inspect_only`], it creates nothing, and an
    /// account that can only read `lock_lease` is enough.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidInput`]: the URL or the options are invalid, the TLS handshake failed, the database
    ///   doesn't exist, or an inspect-only locker found no lock table.
    /// - [`ErrorKind::Unavailable`]: the server didn't respond in time, is read-only, has no free connection, or can't
    ///   commit.
    /// - [`ErrorKind::Auth`]: the username or password is wrong, or a permission is missing. If the account isn't
    ///   allowed to create the tables, the message contains the SQL that an administrator has to run.
    /// - [`ErrorKind::UnsafeConfig`]: a table doesn't use InnoDB, or a newer version with another data format uses it.
    /// - [`ErrorKind::Closed`]: not called within a tokio runtime.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn connect<T>(target: T, options: Options) -> Result<Self>
    where
        T: TryInto<Target>,
        Error: From<T::Error>,
    {
        let target = target.try_into()?;
        Self::connect_to(target, options).await
    }

    #[inline(never)]
    fn connect_to(target: Target, options: Options) -> Precompiled<'static, Result<Self>> {
        Precompiled::new(async move {
            let store = MysqlStore::connect(target, &options).await.map_err(Error::without_effect)?;
            Ok(Self(Locker::new(Leased::new(store, &options)?)))
        })
    }
}

lock_core::deref_to_locker!(MysqlLocker, Leased<MysqlStore>, new);
