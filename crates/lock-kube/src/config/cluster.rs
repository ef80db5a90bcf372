//! The server, namespace and credentials of a client.

use std::{
    fs,
    path::{Path, PathBuf},
};

use lock_core::Result;

use crate::config::{
    Server,
    bearer_token::BearerToken,
    endpoint::Endpoint,
    files::{misconfigured, read},
    tls::TlsSettings,
};

/// Everything that a client needs. It contains secrets, so it doesn't implement `Debug`.
pub(crate) struct Config {
    pub(crate) endpoint: Endpoint,
    pub(crate) namespace: String,
    pub(crate) tls: TlsSettings,
    pub(crate) token: Option<BearerToken>,
}

impl Config {
    pub(crate) fn from_server(server: &Server, namespace: String) -> Result<Self> {
        let contents =
            |what: &str, file: &Option<PathBuf>| file.as_ref().map(|file| read(what, file)).transpose();
        let tls = TlsSettings {
            ca: contents("CA certificate", &server.ca)?,
            cert: contents("client certificate", &server.cert)?,
            key: contents("client key", &server.key)?,
            server_name: None,
        };
        let token: Option<BearerToken> = server.token_file.clone().map(BearerToken::from_file).transpose()?;
        Ok(Self { endpoint: server.endpoint.clone(), namespace, tls, token })
    }

    pub(crate) fn from_pod(host: &str, port: &str, directory: &Path) -> Result<Self> {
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
        let ca = Some(directory.join("ca.crt"));
        let token_file = Some(directory.join("token"));
        Self::from_server(
            &Server { endpoint, ca, token_file, cert: None, key: None },
            namespace.trim().to_owned(),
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
        let error = Config::from_pod("::1", "443", directory.path()).err().unwrap();
        assert!(error.to_string().contains("automountServiceAccountToken"), "{error}");

        for (name, contents) in [("namespace", "jobs"), ("ca.crt", "the CA"), ("token", "first\n")] {
            fs::write(directory.path().join(name), contents).unwrap();
        }
        let config = Config::from_pod("::1", "443", directory.path()).unwrap();
        assert_eq!(config.endpoint.to_string(), "https://[::1]:443");
        assert_eq!((config.endpoint.host.as_str(), config.namespace.as_str()), ("::1", "jobs"));
        assert_eq!(config.tls.ca.unwrap(), b"the CA");

        let token = config.token.unwrap();
        fs::write(directory.path().join("token"), "").unwrap();
        assert_eq!(token.header(), "Bearer first", "the file is being replaced");
    }
}
