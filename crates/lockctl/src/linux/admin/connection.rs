//! The connection for commands that inspect locks. It must not create anything on the servers.

use std::ops::Deref;

use lock_any::{Address, AnyLocker, Key, Options, Result};
#[cfg(feature = "postgres")]
use lock_postgres::{FencedTransaction, PostgresLocker};
#[cfg(feature = "redlock")]
use lock_redlock::RedlockLocker;

#[cfg(feature = "postgres")]
const BLOCKED: &str =
    "the key cannot be acquired until these transactions, which called lock_fence, have ended:";

pub(crate) struct Admin {
    pub(super) locks: AnyLocker,
    #[cfg(feature = "postgres")]
    postgres: Option<PostgresLocker>,
    #[cfg(feature = "redlock")]
    pub(crate) redlock: Option<RedlockLocker>,
}

impl Admin {
    /// Returns `None` for a PostgreSQL schema without a lock table.
    pub(crate) async fn connect(address: Address, options: Options) -> Result<Option<Self>> {
        #[cfg(feature = "postgres")]
        if let Address::Postgres(target) = address {
            let postgres = PostgresLocker::connect_existing(target, options).await?;
            return Ok(
                postgres.map(|locks| Self { postgres: Some(locks.clone()), ..Self::new(locks.into()) })
            );
        }
        #[cfg(feature = "redlock")]
        if let Address::Redlock(targets) = address {
            let locks = RedlockLocker::connect(targets, options).await?;
            return Ok(Some(Self { redlock: Some(locks.clone()), ..Self::new(locks.into()) }));
        }
        Ok(Some(Self::new(address.connect(options).await?)))
    }

    fn new(locks: AnyLocker) -> Self {
        Self {
            locks,
            #[cfg(feature = "postgres")]
            postgres: None,
            #[cfg(feature = "redlock")]
            redlock: None,
        }
    }

    /// Describes the open PostgreSQL transactions that keep `key` from being acquired: an introduction, and then one
    /// line for each. Returns nothing if there are none. `is_fenced` is whether the key is already known to be blocked.
    #[cfg_attr(not(feature = "postgres"), allow(unused_variables, reason = "only PostgreSQL has fences"))]
    pub(crate) async fn fences(&self, key: &Key, is_fenced: bool) -> Vec<String> {
        #[cfg(feature = "postgres")]
        if let Some(postgres) = &self.postgres {
            return match postgres.fenced_transactions(key.as_str()).await {
                Ok(open) if open.is_empty() => Vec::new(),
                Ok(open) => [BLOCKED.to_owned()].into_iter().chain(open.iter().map(describe)).collect(),
                Err(error) if is_fenced => vec![BLOCKED.to_owned(), format!("cannot list them: {error}")],
                Err(error) => vec![format!("cannot check whether an open transaction blocks it: {error}")],
            };
        }
        Vec::new()
    }
}

#[cfg(feature = "postgres")]
fn describe(transaction: &FencedTransaction) -> String {
    match transaction.pid {
        Some(pid) => format!("server process {pid}; to roll it back, run SELECT pg_terminate_backend({pid})"),
        None => {
            "a prepared transaction; find it in pg_prepared_xacts, and commit it or roll it back".to_owned()
        }
    }
}

impl Deref for Admin {
    type Target = AnyLocker;

    fn deref(&self) -> &AnyLocker {
        &self.locks
    }
}
