//! Refreshes temporary credentials in the background.
//!
//! `object_store` refreshes them inside an ordinary request, starting five minutes before they expire, and fails that
//! request if the refresh fails. A slow or failing token service would then cost every lock, although the credentials
//! are still valid.

use std::{fmt, sync::Arc, time::Duration};

use lock_core::backend::BootInstant;
use object_store::{
    CredentialProvider,
    aws::{AwsCredential, AwsCredentialProvider},
};
use parking_lot::Mutex;
use tokio::time;

use crate::error::{Failure, REFRESH_FAILED};

/// The time limit for obtaining credentials, which can take several requests.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How often the source is queried. It responds from its cache until the credentials are about to expire.
const REFRESH_EVERY: Duration = Duration::from_secs(20);

/// How long credentials are used after the source has last returned them, at which time they had five minutes left.
const MAX_AGE: Duration = Duration::from_secs(4 * 60);

/// Provides the last credentials that `source` has returned.
#[derive(Clone)]
pub(crate) struct RefreshingProvider {
    source: AwsCredentialProvider,
    cached: Arc<Mutex<Cached>>,
}

struct Cached {
    credential: Arc<AwsCredential>,
    refresh_at: BootInstant,
    use_until: BootInstant,
}

impl Cached {
    fn new(credential: Arc<AwsCredential>) -> Self {
        let now = BootInstant::now();
        Self { credential, refresh_at: now.after(REFRESH_EVERY), use_until: now.after(MAX_AGE) }
    }
}

impl RefreshingProvider {
    /// Obtains the first credentials.
    pub(crate) async fn new(source: AwsCredentialProvider) -> Result<Self, Failure> {
        let cached = Cached::new(fetch(&source).await?);
        Ok(Self { source, cached: Arc::new(Mutex::new(cached)) })
    }

    async fn refresh(&self) -> Result<Arc<AwsCredential>, Failure> {
        let credential: Arc<AwsCredential> = fetch(&self.source).await?;
        *self.cached.lock() = Cached::new(Arc::clone(&credential));
        Ok(credential)
    }

    /// Returns the last credentials unless they may have expired, and starts a refresh if one is due.
    fn usable(&self) -> Option<Arc<AwsCredential>> {
        let mut cached = self.cached.lock();
        let now = BootInstant::now();
        if cached.refresh_at.since(now).is_zero() {
            cached.refresh_at = now.after(REFRESH_EVERY);
            let this = self.clone();
            tokio::spawn(async move {
                if let Err(failure) = this.refresh().await {
                    tracing::warn!(cause = failure.into_detail(), "{REFRESH_FAILED}; retrying");
                }
            });
        }
        (!cached.use_until.since(now).is_zero()).then(|| Arc::clone(&cached.credential))
    }
}

async fn fetch(source: &AwsCredentialProvider) -> Result<Arc<AwsCredential>, Failure> {
    match time::timeout(TIMEOUT, source.get_credential()).await {
        Ok(result) => result.map_err(|error| Failure::new(&error)),
        Err(_) => Err(Failure::timed_out(TIMEOUT)),
    }
}

#[async_trait::async_trait]
impl CredentialProvider for RefreshingProvider {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        if let Some(credential) = self.usable() {
            return Ok(credential);
        }
        self.refresh().await.map_err(|failure| object_store::Error::Generic {
            store: "S3",
            source: format!("{REFRESH_FAILED}: {}", failure.into_detail()).into(),
        })
    }
}

impl fmt::Debug for RefreshingProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RefreshingProvider").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use lock_core::{Error, ErrorKind};
    use tokio::task;

    use super::*;
    use crate::error::Action;

    /// Returns credentials with this key ID, or fails if there is none.
    #[derive(Debug)]
    struct Source(Mutex<Option<&'static str>>);

    #[async_trait::async_trait]
    impl CredentialProvider for Source {
        type Credential = AwsCredential;

        async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
            let Some(id) = *self.0.lock() else {
                return Err(object_store::Error::Generic { store: "S3", source: "status code: 403".into() });
            };
            Ok(Arc::new(AwsCredential { key_id: id.into(), secret_key: String::new(), token: None }))
        }
    }

    #[tokio::test]
    async fn requests_only_depend_on_a_refresh_once_the_credentials_may_have_expired() {
        let source = Arc::new(Source(Mutex::new(Some("first"))));
        let provider = RefreshingProvider::new(source.clone()).await.unwrap();
        for (next, expected) in [(None, "first"), (Some("second"), "second")] {
            *source.0.lock() = next;
            provider.cached.lock().refresh_at = BootInstant::now();
            assert_eq!(provider.get_credential().await.unwrap().key_id, "first");
            // The runtime has one thread, so this runs the refresh.
            task::yield_now().await;
            assert_eq!(provider.get_credential().await.unwrap().key_id, expected);
        }

        *source.0.lock() = None;
        provider.cached.lock().use_until = BootInstant::now();
        let failure = Failure::new(&provider.get_credential().await.unwrap_err());
        let error: Error = failure.into_error(Action::Read, &"lock/a".into());
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.to_string().contains("IAM role"), "{error}");

        *source.0.lock() = Some("third");
        assert_eq!(provider.get_credential().await.unwrap().key_id, "third");
    }
}
