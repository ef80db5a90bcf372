#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod failure;
mod holders;
mod names;
mod notices;
mod requests;
mod server;
mod statements;
mod store;
mod target;
#[cfg(feature = "tls")]
mod tls;

pub use lock_core::{
    self, AnyLocker, Backoff, Capabilities, Error, ErrorKind, Evict, Eviction, FencingToken, Identity, Key,
    LockGuard, LockHolder, Locker, LossReason, MultiGuard, Once, Options, Permit, Permits, Result, Run,
    RunGuard, RunHistory, RunRecord, Term,
};
pub use tokio_postgres;

pub use crate::{store::PostgresStore, target::Target};

use lock_core::backend::Leased;

/// Locks in a PostgreSQL database. Cheap to clone; clones share everything, connections too.
///
/// Dereferences to [`Locker`], which has `try_lock`, `lock`, `try_lock_for` and `close`.
///
/// # Examples
///
/// See [`connect`](Self::connect).
#[derive(Clone, Debug)]
pub struct PostgresLocker(Locker<Leased<PostgresStore>>);

impl PostgresLocker {
    /// Connects to `target`: an address such as `postgres://127.0.0.1/shop`, a [`tokio_postgres::Config`], or a
    /// [`Target`].
    ///
    /// Makes the table of the locks and the function `lock_fence` if they are not there. One background thread for all
    /// lockers of the process renews locks and releases dropped guards, whatever the program's own threads do.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidInput`]: the address or the options cannot work. Nothing was sent.
    /// - [`ErrorKind::Unavailable`]: no server answered within the request timeout, or it is a standby.
    /// - [`ErrorKind::Auth`]: wrong user or password, or a right is missing. If the user may not make the table,
    ///   somebody else has to run the SQL of [`setup_sql`].
    /// - [`ErrorKind::UnsafeConfig`]: a later version keeps its locks there.
    /// - [`ErrorKind::Closed`]: not called within a tokio runtime.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use lock_postgres::{Options, PostgresLocker};
    ///
    /// # async fn example() -> lock_postgres::Result<()> {
    /// let locks = PostgresLocker::connect("postgres://127.0.0.1/shop", Options::default()).await?;
    /// if let Some(guard) = locks.try_lock("orders/42").await? {
    ///     println!("ours, with token {}", guard.fencing_token());
    ///     guard.release().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn connect<T>(target: T, options: Options) -> Result<Self>
    where
        T: TryInto<Target>,
        Error: From<T::Error>,
    {
        let store = PostgresStore::connect(target.try_into()?, &options).await?;
        Ok(Self(Locker::new(Leased::new(store, &options)?)))
    }
}

lock_core::deref_to_locker!(PostgresLocker, Leased<PostgresStore>, new);

/// The number of the functions in `setup.sql`.
const FUNCTIONS: i32 = 3;

/// Returns the SQL that makes the table of the locks and the function `lock_fence` in `schema`, with the rights that
/// programs need in its first lines. A table that exists stays as it is.
///
/// [`PostgresLocker::connect`] runs it if there is no table, or if the functions are older than the program. Where
/// programs may not make tables, an administrator runs it.
///
/// # Examples
///
/// ```
/// assert!(lock_postgres::setup_sql("locks").contains(r#"CREATE TABLE IF NOT EXISTS "locks".lock_lease"#));
/// ```
#[must_use]
pub fn setup_sql(schema: &str) -> String {
    let text = include_str!("../sql/setup.sql").replace("functions()", &FUNCTIONS.to_string());
    names::in_schema(&text, schema)
}
