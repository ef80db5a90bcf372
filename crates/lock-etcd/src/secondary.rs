//! Shares locks with `etcdctl lock` and Go's `concurrency.Mutex`.

use lock_core::{Error, Locker, Options, Result, Secondary, backend::Queued};

use crate::{config::Target, protocol::names::Layout, store::EtcdStore};

/// Connects to the locks of `etcdctl lock` and Go's `concurrency.Mutex`, for use with [`Locker::also_locking`].
///
/// The name must match theirs exactly, including any leading or trailing slash. Otherwise, both sides get the lock. A
/// lock waits for every older etcd key under `<name>/`, so `orders` waits for `orders/42`, but not the reverse.
///
/// The etcd user needs read and write permission under `<name>/` and under `<prefix>//`. After a request that got no
/// response, a session stores one key under the latter, which expires with the session.
///
/// # Errors
///
/// As [`EtcdLocker::connect`](crate::EtcdLocker::connect), except that clusters with the same initial configuration
/// can't be told apart. Acquiring a name that overlaps the prefix fails with
/// [`InvalidInput`](crate::ErrorKind::InvalidInput).
///
/// # Cancel safety
///
/// Cancel safe.
///
/// # Examples
///
/// ```no_run
/// # async fn example(locks: lock_etcd::EtcdLocker) -> lock_etcd::Result<()> {
/// let old = lock_etcd::secondary("http://127.0.0.1:2379", lock_etcd::Options::default()).await?;
/// let guard = locks.also_locking(old).lock("orders/42").await?; // `etcdctl lock orders/42` now waits
/// # Ok(()) }
/// ```
pub async fn secondary<T>(target: T, options: Options) -> Result<Secondary>
where
    T: TryInto<Target>,
    Error: From<T::Error>,
{
    let mut store = EtcdStore::new(target.try_into()?, Layout::Mutex, &options)?;
    store.name = None;
    store.check_endpoints().await?;
    Ok(Secondary::foreign(Locker::new(Queued::connect(store, &options).await?)))
}
