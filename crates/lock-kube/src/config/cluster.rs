//! The server, namespace and credentials of a client.

use std::{fs, path::Path};

use hyper::{HeaderMap, header::HeaderValue};
use lock_core::{CredentialProvider, Result};

use crate::config::{
    Server,
    bearer_token::BearerToken,
    endpoint::Endpoint,
    files::{Pem, misconfigured},
    proxy::Proxy,
    tls::TlsSettings,
};

/// Everything that a client needs. It contains secrets, so it doesn't implement `Debug`.
pub(crate) struct Config {
    pub(crate) endpoint: Endpoint,
    pub(crate) proxy: Option<Proxy>,
    pub(crate) namespace: String,
    pub(crate) tls: TlsSettings,
    pub(crate) credentials: Credentials,
    /// The headers for impersonation.
    pub(crate) headers: HeaderMap,
}

/// How a client authenticates, in addition to a client certificate in its [`TlsSettings`].
pub(crate) enum Credentials {
    None,
    Basic(HeaderValue),
    Token(BearerToken),
    Provider(CredentialProvider),
    /// Unlike an application's provider, this one can also return a client certificate.
    Plugin(CredentialProvider),
}

impl Config {
    pub(crate) fn from_server(
        server: &Server,
        namespace: String,
        provider: Option<&CredentialProvider>,
    ) -> Result<Self> {
        let pem = |file: &Option<String>| file.as_deref().map(Path::new).map(Pem::from_file).transpose();
        let tls = TlsSettings {
            ca: pem(&server.ca)?,
            cert: pem(&server.cert)?,
            key: pem(&server.key)?,
            ..TlsSettings::default()
        };
        let credentials: Credentials = match (provider, &server.token_file) {
            (Some(provider), _) => Credentials::Provider(provider.clone()),
            (None, Some(file)) => Credentials::Token(BearerToken::from_file(file.into())?),
            (None, None) => Credentials::None,
        };
        let endpoint: Endpoint = server.endpoint.clone();
        Ok(Self { endpoint, proxy: None, namespace, tls, credentials, headers: HeaderMap::new() })
    }

    pub(crate) fn from_pod(
        host: &str,
        port: &str,
        directory: &Path,
        provider: Option<&CredentialProvider>,
    ) -> Result<Self> {
        let url = if host.contains(':') {
            format!("https://[{host}]:{port}")
        } else {
            format!("https://{host}:{port}")
        };
        let endpoint = Endpoint::parse(&url).map_err(|problem| {
            misconfigured(format!("invalid KUBERNETES_SERVICE_HOST or KUBERNETES_SERVICE_PORT: {problem}"))
        })?;
        let namespace = fs::read_to_string(directory.join("namespace")).map_err(|error| {
            let message = format!(
                "cannot read this pod's service account in {}; set `automountServiceAccountToken: true` for the \
                 pod",
                directory.display()
            );
            misconfigured(message).with_source(error)
        })?;
        let [ca, token_file] =
            ["ca.crt", "token"].map(|name| Some(directory.join(name).display().to_string()));
        Self::from_server(
            &Server { endpoint, ca, token_file, cert: None, key: None },
            namespace.trim().to_owned(),
            provider,
        )
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_pod_uses_its_service_account() {
        let directory = TempDir::new().unwrap();
        let error = Config::from_pod("::1", "443", directory.path(), None).err().unwrap();
        assert!(error.to_string().contains("automountServiceAccountToken"), "{error}");

        for (name, contents) in [("namespace", "jobs"), ("ca.crt", "the CA"), ("token", "first\n")] {
            fs::write(directory.path().join(name), contents).unwrap();
        }
        let config = Config::from_pod("::1", "443", directory.path(), None).unwrap();
        assert_eq!(config.endpoint.to_string(), "https://[::1]:443");
        assert_eq!((config.endpoint.host.as_str(), config.namespace.as_str()), ("::1", "jobs"));
        assert_eq!(config.tls.ca.unwrap().read().unwrap(), b"the CA");

        let Credentials::Token(token) = config.credentials else { panic!("no token") };
        fs::write(directory.path().join("token"), "").unwrap();
        assert_eq!(token.header(), "Bearer first", "the file is being replaced");
    }
}
