//! Supplies the credentials of each request.

use std::time::Duration;

use hyper::header::HeaderValue;
use lock_core::{Credential, Error, ErrorKind, Result};

use crate::config::{bearer_token::bearer, cluster::Credentials, plugin};

/// The credentials of one request.
pub(super) struct Login {
    pub(super) authorization: Option<HeaderValue>,
    /// A plugin's client certificate and its key, in PEM format.
    pub(super) certificate: Option<String>,
}

impl Credentials {
    /// Gets the first credentials, which can take much longer than a request.
    pub(super) async fn prepare(&self) -> Result<()> {
        match self {
            Self::Provider(provider) => provider.current().await.map(drop),
            Self::Plugin(plugin) => plugin.initial().await.map(drop),
            Self::None | Self::Basic(_) | Self::Token(_) => Ok(()),
        }
    }

    /// Runs `request`. If that fails with `Auth` or `is_denied`, and there are newer credentials, runs it again.
    pub(super) async fn authorize<T, F: Future<Output = Result<T>>>(
        &self,
        request_timeout: Duration,
        request: impl Fn(Login) -> F,
        is_denied: impl Fn(&T) -> bool,
    ) -> Result<T> {
        let authorization: Option<HeaderValue> = match self {
            Self::None => None,
            Self::Basic(header) => Some(header.clone()),
            Self::Token(token) => Some(token.header()),
            Self::Provider(provider) | Self::Plugin(provider) => {
                let send = |credential| {
                    let response: Result<F> = self.login(&credential).map(&request);
                    async { Ok((response?.await?, credential)) }
                };
                let send = || Box::pin(provider.authorize(request_timeout, send));
                let (response, used) = send().await?;
                let should_retry = is_denied(&response)
                    && Box::pin(provider.after_denial(&used, request_timeout)).await.is_some();
                return Ok(if should_retry { send().await?.0 } else { response });
            }
        };
        request(Login { authorization, certificate: None }).await
    }

    fn login(&self, credential: &Credential) -> Result<Login> {
        let certificate = plugin::certificate(credential).filter(|_| matches!(self, Self::Plugin(_)));
        let authorization: Option<HeaderValue> = bearer(credential.secret().as_bytes());
        if authorization.is_none() && certificate.is_none() {
            let message =
                "the bearer token is empty or has several lines; check the command or file that supplies it";
            return Err(Error::new(ErrorKind::Auth, message).without_effect());
        }
        Ok(Login { authorization, certificate: certificate.map(str::to_owned) })
    }
}
