//! Shares locks with other libraries that use a single Redis server.

use lock_core::{Error, Options, Result, Secondary};
use lock_redis_common::Target;

/// Connects to the locks of a library that uses `SET key value NX PX ttl`, such as redis-py. Pass the result to
/// [`also_locking`](lock_core::Locker::also_locking). `target` is the same as for
/// [`SetnxLocker::connect`](crate::SetnxLocker::connect).
///
/// A lock's [name](Secondary::with_names) is its Redis key, without the prefix of `options`. The user needs access to
/// those keys, and `+eval +evalsha +get +set +del +pexpire`.
///
/// These locks are only as safe as those of the other library: a restart, a failover or an eviction can lose them.
/// Waiters poll, so either side can starve the other. An acquire that arrives late over a broken connection can block
/// its key for one TTL.
///
/// # Errors
///
/// Same as [`SetnxLocker::connect`](crate::SetnxLocker::connect).
///
/// # Cancel safety
///
/// Cancel safe.
///
/// # Examples
///
/// ```no_run
/// # async fn example(locks: lock_setnx::SetnxLocker) -> lock_setnx::Result<()> {
/// let python = lock_setnx::secondary("redis://127.0.0.1:6379", lock_setnx::Options::default()).await?;
/// let locks = locks.also_locking(python.with_names(|key| format!("locks:{key}")));
/// # Ok(()) }
/// ```
pub async fn secondary<T>(target: T, options: Options) -> Result<Secondary>
where
    T: TryInto<Target>,
    Error: From<T::Error>,
{
    let target = target.try_into()?;
    lock_redis_common::secondary(vec![target], &options).await
}
