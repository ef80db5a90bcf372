//! Runs the commands that query the servers or break a lock: connects, retries failed reads, and disconnects.

pub(crate) mod connection;
pub(crate) mod slots;

use std::{fs, io::ErrorKind, path::Path, time::Duration};

use lock_any::{AnyLocker, Options, Secondary, inspect::LockHolder, lock_core::backend::RetryPolicy};
use tokio::{runtime, time};

use self::connection::Admin;
use super::{
    cli::{AlsoArgs, ServerArgs},
    output::{
        exit::{ExitReason, Logger, code},
        warnings,
    },
    password::{Login, explain_secondary},
    settings::{self, Settings},
    sys::{plugins::Plugins, signals::DropOnTermination},
};

/// How long `runs --forget` waits for a running job, and how long closing the connection may take.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The shortest TTL that has the longest request timeout. With it, a query waits at least as long as `lockctl run`.
const MIN_QUERY_TTL: Duration = Options::MAX_DEFAULT_REQUEST_TIMEOUT.saturating_mul(6);

/// How many times a read is sent before its failure is reported.
const MAX_ATTEMPTS: u32 = 3;

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// What a command does on the servers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// It lists or breaks locks, so connecting must not write anything.
    Inspect,
    /// It acquires locks.
    Lock,
}

/// Connects and runs `operation`. Returns `None` if the PostgreSQL lock table does not exist, and does not create it.
pub(super) fn with_connection<T>(
    server: &ServerArgs,
    access: Access,
    operation: impl AsyncFnOnce(&Admin, &Settings) -> Result<T, ExitReason>,
) -> Result<Option<T>, ExitReason> {
    with_settings(server, &AlsoArgs::default(), &[], async |settings| {
        let Some(locks) = connect(settings, access).await? else { return Ok(None) };
        close_after(&locks, operation(&locks, settings)).await
    })
}

/// A locker, and the names that the requested keys have there.
pub(super) struct Jobs {
    pub(super) locks: AnyLocker,
    pub(super) keys: Vec<String>,
}

/// Like [`with_connection`], for the run history of `keys` on both backends. `operation` also gets the secondary
/// backend by itself, because the combined locker doesn't list its holders.
pub(super) fn with_history<T>(
    server: &ServerArgs,
    also: &AlsoArgs,
    keys: &[String],
    access: Access,
    operation: impl AsyncFnOnce(&Jobs, Option<&Jobs>) -> Result<T, ExitReason>,
) -> Result<Option<T>, ExitReason> {
    with_settings(server, also, keys, async |settings| {
        let mut locks: Option<AnyLocker> = connect(settings, access).await?.map(|admin| admin.locks);
        let mut secondary = None;
        // Other libraries have no run history.
        if let Some(also) = settings.also.as_ref().filter(|also| !also.is_foreign)
            && let Some(old) = connect(&also.settings, access).await.map_err(explain_secondary)?
        {
            locks = locks.map(|locks| also.combine(locks, Secondary::new(old.locks.clone())));
            secondary =
                Some(Jobs { locks: old.locks, keys: keys.iter().map(|key| also.name(key)).collect() });
        }
        let jobs = locks.map(|locks| Jobs { locks, keys: keys.to_vec() });
        let Some(jobs) = jobs.or_else(|| secondary.take()) else { return Ok(None) };
        close_after(&jobs.locks, operation(&jobs, secondary.as_ref())).await
    })
}

fn with_settings<T>(
    server: &ServerArgs,
    also: &AlsoArgs,
    keys: &[String],
    operation: impl AsyncFnOnce(&Settings) -> Result<T, ExitReason>,
) -> Result<T, ExitReason> {
    let settings = Settings::resolve(server, also, keys, None, None)?;
    // Resolving also parses the URLs of other profiles, whose warnings don't apply.
    warnings::forward(|text| Logger::DEFAULT.print(text));
    let _plugins = DropOnTermination::new(Plugins::track()?)?;
    settings.sides().filter_map(|side| side.directory.as_deref()).try_for_each(check_exists)?;
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(operation(&settings))
}

async fn connect(settings: &Settings, access: Access) -> lock_any::Result<Option<Admin>> {
    let address = Login::new(&settings.address, settings.password.clone())?.prepare().await?;
    // On Redis, the TTL of a client that writes also lengthens the next recovery pause of all others.
    let min_ttl =
        if access == Access::Lock && settings::is_redis(&address) { Duration::ZERO } else { MIN_QUERY_TTL };
    let options = Options::default()
        .with_prefix(&settings.prefix)
        .with_ttl(settings.ttl.max(min_ttl).min(settings.max_ttl()))
        .with_recovery_pause(settings.has_recovery_pause)
        .with_inspect_only(access == Access::Inspect);
    let locks = Admin::connect(address, options).await?;
    if locks.is_none() {
        Logger::DEFAULT.print(format_args!(
            "{} has no lock table; if you expected one, check the database and the schema",
            settings.display_url
        ));
    }
    Ok(locks)
}

async fn close_after<T>(
    locks: &AnyLocker,
    operation: impl Future<Output = Result<T, ExitReason>>,
) -> Result<Option<T>, ExitReason> {
    let result = operation.await;
    // A queue entry that is left behind would delay the next client until it expires.
    let _ = time::timeout(WAIT_TIMEOUT, locks.close()).await;
    result.map(Some)
}

/// Rejects a missing directory, because a typo would otherwise look as if no locks were held. `lock-file` would create
/// it for `runs --forget`.
fn check_exists(directory: &Path) -> Result<(), ExitReason> {
    if fs::metadata(directory).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        let message = format!(
            "the lock directory {} does not exist; check the path, or create the directory if no lock has \
             been acquired there yet",
            directory.display()
        );
        return Err(ExitReason::new(code::CONFIG, message));
    }
    Ok(())
}

/// Returns whether `holder` has no time left. Kubernetes and S3 list a crashed holder until another client takes over.
pub(super) fn has_expired(holder: &LockHolder) -> bool {
    holder.free_in == Some(Duration::ZERO)
}

/// Runs `read`, and retries it after a transient error, so that one slow page doesn't fail a whole listing.
pub(super) async fn with_retries<T, F: Future<Output = lock_any::Result<T>>>(
    read: impl Fn() -> F,
) -> lock_any::Result<T> {
    let policy = RetryPolicy::new(MIN_QUERY_TTL);
    let mut retries = policy.unlimited_retries();
    for _ in 1..MAX_ATTEMPTS {
        match read().await {
            Err(error) if error.is_transient() => {
                time::sleep(retries.next_delay(&error)?.max(RETRY_DELAY)).await
            }
            result => return result,
        }
    }
    read().await
}
