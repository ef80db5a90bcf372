//! The credential provider, and the rules for when a backend calls it.

use std::{
    error::Error as StdError,
    fmt,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time;

use crate::{
    credentials::{
        credential::Credential,
        source::{Function, Reason, Source},
    },
    error::{Error, ErrorKind, Result},
    request::timeout::restart_timeout,
    util::clock::BootInstant,
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a rejected request waits for the next call to be due. After that, it reports the rejection.
const MAX_BACKOFF_WAIT: Duration = Duration::from_millis(500);

/// An async function that supplies the current password or token, for credentials that are rotated or expire.
///
/// Pass it to `with_credential_provider` on a backend's `Target`. Clones share their calls, and compare as equal.
///
/// # When the function is called
///
/// The function is called for each new connection or login. Connections that open within a second share one call.
///
/// Kubernetes and S3 need credentials for every request, so they reuse the result. While the locker is in use, they
/// refresh it in the background halfway to its [expiry](Credential::with_expiry), or once a minute if it has none.
///
/// If a server rejects an earlier result, or denies a permission to its user, every backend calls the function again.
/// If that gives new credentials, the locker logs in with them and retries the request. On ZooKeeper, a denied request
/// still fails, and later ones use the new result.
///
/// While logins keep failing, the pause between calls grows to about four seconds. If a call is costly, for example
/// because it creates a database user, cache its result in your function.
///
/// # Slow and failing functions
///
/// The function runs on its own thread, so it can block without delaying renewals. Tasks that it spawns share the
/// thread that renews locks, and must not block.
///
/// If the function is slow or fails, the locker tries the previous credential. If that doesn't work, an error, a panic
/// or a [timeout](Self::with_timeout) becomes a transient [`Unavailable`](ErrorKind::Unavailable) error. The function's
/// own error is the `source` of that error, which `Debug` prints, so keep secrets out of it.
///
/// Once a credential has worked, the [`Auth`](ErrorKind::Auth) error for a rejected one is transient too, because a new
/// secret can take a while to reach both the server and the client.
///
/// # What is not guaranteed
///
/// A holder that can't authenticate before its lease expires loses the lock. To avoid that, keep the old password valid
/// until the function returns the new one, and only return the new one once the servers accept it. The locker doesn't
/// go back to a credential that the function has replaced.
///
/// A request that has to wait for a slow function can fail with a transient error, because that wait counts against
/// its lease. The call continues, and a retry uses its result.
///
/// # Examples
///
/// This provider reads a mounted secret:
///
/// ```
/// use lock_core::CredentialProvider;
///
/// let provider = CredentialProvider::new(|| async {
///     std::fs::read_to_string("/run/secrets/locks").map(|password| password.trim_end().to_owned())
/// });
/// ```
#[derive(Clone)]
#[doc(alias("CredentialsProvider", "PasswordProvider", "IAM", "rotation"))]
pub struct CredentialProvider {
    source: Arc<Source>,
    has_worked: Arc<AtomicBool>,
}

impl CredentialProvider {
    /// Creates a provider from a function that returns a `String` or a [`Credential`]. This doesn't call the function.
    #[must_use]
    pub fn new<F, C, E>(function: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<C, E>> + 'static,
        C: Into<Credential>,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        let function: Arc<Function> = Arc::new(move || {
            let call = function();
            Box::pin(async move { call.await.map(C::into).map_err(E::into) })
        });
        Self { source: Source::new(function, DEFAULT_TIMEOUT), has_worked: Arc::default() }
    }

    /// Sets how long one call can take before its future is dropped. The default is 10 seconds.
    ///
    /// If your function can hang, choose at most a third of the TTL. No other call starts in the meantime, so one call
    /// that hangs just after a rotation can otherwise outlast your leases.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { source: Source::new(Arc::clone(&self.source.function), timeout), has_worked: Arc::default() }
    }
}

// The methods that backends call.
#[doc(hidden)]
impl CredentialProvider {
    /// Returns the last credential, and refreshes it in the background if that is due. This only waits for the function
    /// if there is no unexpired credential.
    ///
    /// A backend calls this before it first connects, so that only the provider's own timeout applies to that call.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`]: the function failed, panicked or timed out.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. A call of the function continues in the background.
    pub async fn current(&self) -> Result<Credential> {
        match self.cached_with_refresh() {
            Some(credential) => Ok(credential),
            None => self.source.call(Reason::Required).await,
        }
    }

    /// Like [`current`](Self::current), but an [`Error`] from the function keeps its kind. Our own providers use this
    /// before they first connect, when a missing command is a configuration error and not an outage.
    pub async fn initial(&self) -> Result<Credential> {
        self.current().await.map_err(|error| {
            let cause: Option<&Error> = error.source().and_then(|cause| cause.downcast_ref());
            cause.cloned().unwrap_or(error).without_effect()
        })
    }

    /// Runs `login` with a fresh credential, or with the previous one if the function is slow or fails.
    ///
    /// `login` must fail with [`ErrorKind::Auth`] only if the server rejected the credential. It may then run again.
    ///
    /// # Errors
    ///
    /// The last error of `login`, or that of [`current`](Self::current) if there is no credential to try.
    ///
    /// # Cancel safety
    ///
    /// The same as `login`.
    pub async fn log_in<T, F: Future<Output = Result<T>>>(
        &self,
        request_timeout: Duration,
        login: impl FnMut(Credential) -> F,
    ) -> Result<T> {
        let is_due = |reason| self.source.due_in(reason).is_zero();
        if self.source.cached().is_some() && is_due(Reason::Refresh) && is_due(Reason::Required) {
            let _ = time::timeout(request_timeout / 2, self.source.call(Reason::Refresh)).await;
            restart_timeout();
        }
        self.attempt(self.source.cached().map(|cached| cached.credential), request_timeout, login).await
    }

    /// Like [`log_in`](Self::log_in), but for servers that need credentials in every request. It starts with the
    /// [`current`](Self::current) credential.
    ///
    /// # Errors
    ///
    /// The same as [`log_in`](Self::log_in).
    ///
    /// # Cancel safety
    ///
    /// The same as `request`.
    pub async fn authorize<T, F: Future<Output = Result<T>>>(
        &self,
        request_timeout: Duration,
        request: impl FnMut(Credential) -> F,
    ) -> Result<T> {
        self.attempt(self.cached_with_refresh(), request_timeout, request).await
    }

    /// Returns a newer credential than `denied`, if there is one. Call this when the server denies a permission,
    /// because the connections of a user that was dropped stay open.
    ///
    /// A failure of the function is only logged, because the caller may be able to do without the permission.
    ///
    /// # Cancel safety
    ///
    /// The same as [`current`](Self::current).
    pub async fn after_denial(&self, denied: &Credential, request_timeout: Duration) -> Option<Credential> {
        self.replacement(denied, request_timeout).await.ok().flatten()
    }

    /// Like [`after_denial`](Self::after_denial), but ignores a new password of the same user.
    ///
    /// # Cancel safety
    ///
    /// The same as [`current`](Self::current).
    pub async fn has_other_user(&self, denied: &Credential, request_timeout: Duration) -> bool {
        let is_other = |next: Credential| next.username() != denied.username();
        match self.source.cached().map(|cached| cached.credential) {
            Some(latest) if is_other(latest.clone()) => true,
            latest => self
                .after_denial(latest.as_ref().unwrap_or(denied), request_timeout)
                .await
                .is_some_and(is_other),
        }
    }

    /// Returns the credential that replaces `rejected`, or `None` if the function has no other one yet.
    async fn replacement(
        &self,
        rejected: &Credential,
        request_timeout: Duration,
    ) -> Result<Option<Credential>> {
        restart_timeout();
        let call = self.wait_for_call(request_timeout);
        let next = match self.source.cached() {
            Some(cached) if !cached.credential.is_same_login(rejected) => Some(cached.credential),
            _ if self.source.due_in(Reason::Required) > MAX_BACKOFF_WAIT => {
                time::timeout(MAX_BACKOFF_WAIT, call).await.ok().transpose()?
            }
            _ => Some(call.await?),
        };
        Ok(next.filter(|next| !next.is_same_login(rejected)))
    }

    fn cached_with_refresh(&self) -> Option<Credential> {
        let cached = self.source.cached()?;
        if BootInstant::now() >= cached.refresh_at {
            drop(self.source.call(Reason::Refresh));
        }
        Some(cached.credential)
    }

    /// Runs `request`. If the server rejects the credential and there is a different one, runs it again with that.
    async fn attempt<T, F: Future<Output = Result<T>>>(
        &self,
        cached: Option<Credential>,
        request_timeout: Duration,
        mut request: impl FnMut(Credential) -> F,
    ) -> Result<T> {
        let first = match cached {
            Some(credential) => credential,
            None => self.wait_for_call(request_timeout).await?,
        };
        let rejection = match request(first.clone()).await {
            Err(error) if error.kind() == ErrorKind::Auth => error,
            result => return self.record(result),
        };
        let second = self.replacement(&first, request_timeout).await;
        let Some(second) = second.map_err(|error| error.with_effect(rejection.effect()))? else {
            return self.record(Err(rejection));
        };
        self.record(request(second).await).map_err(|error| {
            let effect = error.effect().and(rejection.effect());
            error.with_effect(effect)
        })
    }

    /// Calls the function, and keeps the caller's request timeout from blaming the server for the delay.
    async fn wait_for_call(&self, request_timeout: Duration) -> Result<Credential> {
        let mut call = pin!(self.source.call(Reason::Required));
        loop {
            let outcome = time::timeout(request_timeout / 2, &mut call).await;
            restart_timeout();
            if let Ok(result) = outcome {
                return result;
            }
        }
    }

    fn record<T>(&self, result: Result<T>) -> Result<T> {
        let has_worked = self.has_worked.fetch_or(result.is_ok(), Ordering::Relaxed);
        result.map_err(
            |error| if has_worked && error.kind() == ErrorKind::Auth { error.transient() } else { error },
        )
    }
}

impl PartialEq for CredentialProvider {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.source, &other.source)
    }
}

impl Eq for CredentialProvider {}

// A target that contains a provider keeps these auto traits. A panic of the function only ends its own thread.
impl std::panic::UnwindSafe for CredentialProvider {}
impl std::panic::RefUnwindSafe for CredentialProvider {}

impl fmt::Debug for CredentialProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CredentialProvider").finish_non_exhaustive()
    }
}
