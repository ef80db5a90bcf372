//! Supplies the credentials for each request.
//!
//! `object_store` would refresh credentials inside an ordinary request, and fail that request if the refresh fails. A
//! slow token service would then cost every lock. So it only signs, and a [`CredentialProvider`] does the rest.

mod json;
#[cfg(feature = "aws-config")]
mod profile;
mod role;
#[cfg(feature = "aws-config")]
mod sdk;

use std::{sync::Arc, time::Duration};

use lock_core::{Credential, CredentialProvider, Error, ErrorKind, Result};
use object_store::aws::AwsCredential;

use crate::config::{
    invalid_settings,
    settings::{Settings, Source},
};

/// The time limit for obtaining credentials, which can take a command and several requests.
const TIMEOUT: Duration = Duration::from_secs(30);

tokio::task_local! {
    static CURRENT_KEY: Arc<AwsCredential>;
}

/// Passes the key that [`Auth::send`] has chosen to `object_store`.
#[derive(Debug)]
pub(super) struct CurrentKey;

#[async_trait::async_trait]
impl object_store::CredentialProvider for CurrentKey {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        CURRENT_KEY
            .try_with(Arc::clone)
            .map_err(|error| object_store::Error::Generic { store: "S3", source: error.into() })
    }
}

pub(super) enum Auth {
    Fixed(Arc<AwsCredential>),
    Rotating { provider: CredentialProvider, default_id: Option<String>, request_timeout: Duration },
}

impl Auth {
    /// Obtains the first credentials.
    pub(super) async fn new(settings: &Settings, request_timeout: Duration) -> Result<Self> {
        let provider: CredentialProvider = match &settings.target.provider {
            Some(provider) => provider.clone(),
            None if settings.source() == Source::Key => {
                return signing_key(&key(settings)?, None).map(Self::Fixed);
            }
            None => {
                let settings = Arc::new(settings.clone());
                CredentialProvider::new(move || fetch(Arc::clone(&settings))).with_timeout(TIMEOUT)
            }
        };
        let first: Credential = match settings.target.provider {
            Some(_) => provider.current().await?,
            None => provider.initial().await?,
        };
        let default_id: Option<&str> = settings.target.access_key_id();
        signing_key(&first, default_id)?;
        Ok(Self::Rotating { provider, default_id: default_id.map(str::to_owned), request_timeout })
    }

    /// Sends `request`, and sends it again if the store rejects a key that the provider has since replaced.
    ///
    /// `request` must only fail with [`ErrorKind::Auth`] if the key was rejected. `is_denied` detects a valid key that
    /// lacks a permission.
    pub(super) async fn send<T, F: Future<Output = Result<T>>>(
        &self,
        request: impl Fn() -> F,
        is_denied: fn(&T) -> bool,
    ) -> Result<T> {
        match self {
            Self::Fixed(key) => CURRENT_KEY.scope(Arc::clone(key), request()).await,
            Self::Rotating { provider, default_id, request_timeout } => {
                let request = &request;
                let attempt = |credential: Credential| async move {
                    // A malformed key counts as rejected, because it may come from a half-written file.
                    let key = signing_key(&credential, default_id.as_deref())
                        .map_err(|error| Error::new(ErrorKind::Auth, error.to_string()))?;
                    Ok((CURRENT_KEY.scope(key, request()).await?, credential))
                };
                let send = || provider.authorize(*request_timeout, attempt);
                let (response, used) = send().await?;
                let should_retry =
                    is_denied(&response) && provider.has_other_user(&used, *request_timeout).await;
                Ok(if should_retry { send().await?.0 } else { response })
            }
        }
    }
}

async fn fetch(settings: Arc<Settings>) -> Result<Credential> {
    let variable = |name: &str| settings.environment.get(name).unwrap_or_default();
    match settings.source() {
        Source::Key => key(&settings),
        #[cfg(feature = "aws-config")]
        Source::Profile => profile::fetch(&settings, settings.profile_name().unwrap_or("default"), 0).await,
        Source::WebIdentity => {
            let (arn, token_file) = (variable("AWS_ROLE_ARN"), variable("AWS_WEB_IDENTITY_TOKEN_FILE"));
            role::web_identity(&settings, arn, token_file, settings.get("role_session_name")).await
        }
        Source::Container => role::container(&settings).await,
        Source::Instance => role::instance(&settings).await,
    }
}

fn key(settings: &Settings) -> Result<Credential> {
    let message = "only one of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY is set; set both or neither";
    settings.key().ok_or_else(|| Error::new(ErrorKind::Auth, message))
}

/// Validates what becomes part of a header, because `object_store` panics on a malformed request.
fn signing_key(credential: &Credential, default_id: Option<&str>) -> Result<Arc<AwsCredential>> {
    let id: &str = credential.username().or(default_id).map(str::trim).ok_or_else(|| {
        invalid_settings("the access key ID is missing; add it to the URL, as in s3://ACCESS_KEY_ID:@bucket")
    })?;
    let token: Option<&str> = credential.session_token().map(str::trim).filter(|token| !token.is_empty());
    if !id.bytes().chain(token.unwrap_or_default().bytes()).all(|byte| byte.is_ascii_graphic()) {
        return Err(invalid_settings(
            "the access key ID or session token contains whitespace or non-ASCII characters",
        ));
    }
    let secret_key: String = credential.secret().trim().to_owned();
    Ok(Arc::new(AwsCredential { key_id: id.to_owned(), secret_key, token: token.map(str::to_owned) }))
}
