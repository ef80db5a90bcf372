//! Shares locks with other Redlock libraries.

use lock_core::{Error, Options, Result, Secondary};
use lock_redis_common::Target;

/// Connects to the locks of a library that runs `SET key value NX PX ttl` on a majority of `targets`, such as rslock.
/// Pass the result to [`also_locking`](lock_core::Locker::also_locking).
///
/// List exactly the servers that the other library uses, even if there are only two or four. A lock's
/// [name](Secondary::with_names) is its Redis key, without the prefix of `options`. The user needs access to those
/// keys, and `+eval +evalsha +get +set +del +pexpire`.
///
/// These locks are only as safe as those of the other library: a server that has lost its data votes again
/// immediately. Waiters poll, so either side can starve the other. An acquire that arrives late over a broken
/// connection can block a server's vote for one TTL.
///
/// # Errors
///
/// - [`InvalidInput`](crate::ErrorKind::InvalidInput): a URL or the options are invalid, `targets` is empty, or two
///   URLs lead to the same server.
/// - [`Unavailable`](crate::ErrorKind::Unavailable): no majority of the servers is reachable.
/// - [`Auth`](crate::ErrorKind::Auth): the credentials for a server are missing or wrong.
/// - [`Unexpected`](crate::ErrorKind::Unexpected): a server is not Redis.
///
/// # Cancel safety
///
/// Cancel safe.
///
/// # Examples
///
/// ```no_run
/// # async fn example(locks: lock_redlock::RedlockLocker) -> lock_redlock::Result<()> {
/// let servers = ["redis://one.example", "redis://two.example", "redis://three.example"];
/// let locks = locks.also_locking(lock_redlock::secondary(servers, lock_redlock::Options::default()).await?);
/// # Ok(()) }
/// ```
pub async fn secondary<T>(targets: impl IntoIterator<Item = T>, options: Options) -> Result<Secondary>
where
    T: TryInto<Target>,
    Error: From<T::Error>,
{
    let targets = targets.into_iter().map(TryInto::try_into).collect::<Result<Vec<Target>, _>>()?;
    lock_redis_common::secondary(targets, &options).await
}
