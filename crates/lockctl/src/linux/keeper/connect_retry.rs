//! Retries failed connections. The time counts toward the wait for the lock.

use std::{
    error::Error as StdError,
    iter, mem,
    time::{Duration, Instant},
};

use lock_any::{AnyLocker, Error, Result, lock_core::backend::RetryPolicy};
use tokio::{sync::Mutex, time};

use super::{
    acquire::{self, Acquired, Lock},
    resume::{inherited_reason, resume},
};
use crate::linux::{
    ipc::{FromKeeper, KeeperRequest, Schedule, send_to_guard},
    output::warnings,
    password::{Login, explain_secondary},
};

/// How Redis, PgBouncer and `lock-mysql` report a server with too many clients. None translates its messages.
const REJECTIONS: [&str; 4] = [
    "max number of clients",
    "no more connections allowed",
    "client connections exceeded",
    "limit of connections",
];

/// One wait for a lock, which starts before the first connection.
pub(crate) struct Wait<'a> {
    request: &'a KeeperRequest,
    start: Instant,
    /// `--wait`, or the period of a scheduled job if that is shorter, because its next start then takes over.
    limit: Option<Duration>,
    policy: RetryPolicy,
    /// Locked while a resume is in flight. Cancelling that would leave a rollback for an exiting process.
    pub(super) resuming: Mutex<()>,
}

impl<'a> Wait<'a> {
    pub(crate) fn start(request: &'a KeeperRequest) -> Self {
        let period: Option<Duration> = match &request.run {
            Some(Schedule::Every { period, .. }) => Some(*period),
            _ => None,
        };
        let limit = request.wait.into_iter().chain(period).min();
        Self {
            request,
            start: Instant::now(),
            limit,
            policy: RetryPolicy::new(request.ttl),
            resuming: Mutex::new(()),
        }
    }

    /// Connects to the servers of the primary lock, and then to those of the secondary one.
    pub(crate) async fn connect(&self) -> Result<AnyLocker> {
        let request = self.request;
        let login = Login::new(&request.address, request.password.clone())?;
        let connect = async |request: &KeeperRequest| {
            self.with_retries(async || {
                acquire::connect(login.prepare().await?, &request.prefix, request).await
            })
            .await
        };
        let mut locks = connect(request).await?;
        if let reason @ Some(_) = inherited_reason(&locks, request).await {
            // The reason of a locker can't be changed.
            drop(locks);
            locks = connect(&KeeperRequest { reason, ..request.clone() }).await?;
        }
        if let Some(also) = &request.also {
            let login = Login::secondary(&also.settings.address, also.settings.password.clone())?;
            let prefix: &str = &also.settings.prefix;
            let connect = async || acquire::connect_secondary(login.prepare().await?, prefix, request).await;
            locks = also.combine(locks, self.with_retries(connect).await.map_err(explain_secondary)?);
        }
        warnings::allow_repeats();
        Ok(locks)
    }

    /// Connects, and retries transient errors. The first attempt always runs to completion.
    async fn with_retries<T>(&self, connect: impl AsyncFn() -> Result<T>) -> Result<T> {
        let mut retries = self.policy.unlimited_retries();
        let mut result = connect().await;
        let mut is_first = true;
        while let Err(error) = &result {
            let delay = retries.next_delay(error)?;
            let remaining = self.retry_limit(error).saturating_sub(self.start.elapsed());
            if remaining.is_zero() {
                break;
            }
            if mem::take(&mut is_first) {
                let text = format!("warning: retrying after a failure to connect: {error}");
                send_to_guard(&FromKeeper::Warning(warnings::printable(&text)));
            }
            let retry = async {
                time::sleep(delay).await;
                connect().await
            };
            let Ok(next) = time::timeout(remaining, retry).await else { break };
            result = next;
        }
        result
    }

    /// Returns how long after the start `error` is still retried. Without `--wait`, a wrong host name must not make a
    /// job wait forever. A full server is different, because its other clients may be waiting for the same lock.
    fn retry_limit(&self, error: &Error) -> Duration {
        let limit = self.limit.unwrap_or(Duration::MAX);
        if self.request.wait.is_some() || is_full(error) { limit } else { limit.min(self.request.ttl) }
    }

    /// Acquires the lock in the time that is left. The locker retries failures until then, or else for one TTL.
    pub(crate) async fn acquire(&self, locks: &AnyLocker) -> Result<Acquired> {
        // A wait that is used up must not become zero, which means `--no-wait` and can wait for a crashed holder.
        let remaining =
            |wait: Duration| wait.saturating_sub(self.start.elapsed()).max(wait.min(Duration::from_nanos(1)));
        if let Some(transfer) = self.request.transfer.as_ref().filter(|transfer| transfer.step.resumes()) {
            let guard =
                resume(locks, self.request, transfer, self.request.wait.map(remaining), &self.resuming)
                    .await?;
            return Ok(guard.map(Lock::Single).map_or(Acquired::Busy(None), Acquired::Held));
        }
        let mut retries = self.policy.unlimited_retries();
        loop {
            match acquire::acquire(locks, self.request, self.request.wait.map(remaining)).await {
                Err(error) if self.limit.is_none() && is_full(&error) => retries.pause(error).await?,
                outcome => return outcome,
            }
        }
    }
}

fn is_full(error: &Error) -> bool {
    let causes = iter::successors(Some(error as &(dyn StdError + 'static)), |cause| (*cause).source());
    causes.into_iter().any(|cause| {
        #[cfg(feature = "postgres")]
        {
            use lock_postgres::tokio_postgres::error::{DbError, SqlState};
            if cause
                .downcast_ref::<DbError>()
                .is_some_and(|error| *error.code() == SqlState::TOO_MANY_CONNECTIONS)
            {
                return true;
            }
        }
        let text = cause.to_string();
        REJECTIONS.iter().any(|rejection| text.contains(rejection))
    })
}
