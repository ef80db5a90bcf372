//! The TLS parameters of a URL, which mean the same as the options of the `mysql` client.

use lock_core::{__private::read_pem, Result};
use mysql_async::SslOpts;

use crate::error::invalid_url;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mode {
    Disabled,
    Preferred,
    Required,
    VerifyCa,
    VerifyIdentity,
}

#[derive(Clone, Default)]
pub(crate) struct Tls {
    mode: Option<Mode>,
    ca: Option<String>,
    cert: Option<String>,
    key: Option<String>,
    /// Whether the password may cross the network unhashed.
    pub(super) sends_password: bool,
}

impl Tls {
    /// Applies a parameter, whose `name` is in lower case and has no separators.
    pub(super) fn set(&mut self, name: &str, value: &str) -> Result<()> {
        match (name, &*value.to_ascii_lowercase().replace('-', "_")) {
            _ if value.contains("-----") => {
                return Err(invalid_url("a TLS parameter needs a path, and not PEM text"));
            }
            ("sslca", _) => self.ca = Some(value.to_owned()),
            ("sslcert", _) => self.cert = Some(value.to_owned()),
            ("sslkey", _) => self.key = Some(value.to_owned()),
            ("sslmode", "disabled") => self.mode = Some(Mode::Disabled),
            ("sslmode", "preferred") => self.mode = Some(Mode::Preferred),
            ("sslmode", "required") => self.mode = Some(Mode::Required),
            ("sslmode", "verify_ca") => self.mode = Some(Mode::VerifyCa),
            ("sslmode", "verify_identity") => self.mode = Some(Mode::VerifyIdentity),
            ("sslmode", _) => {
                return Err(invalid_url(
                    "ssl-mode must be disabled, preferred, required, verify_ca or verify_identity",
                ));
            }
            // Ignoring it could leave the connection unprotected.
            _ => {
                return Err(invalid_url(
                    "a TLS parameter is not supported; use ssl-mode, ssl-ca, ssl-cert or ssl-key",
                ));
            }
        }
        Ok(())
    }

    pub(super) fn check(&self) -> Result<()> {
        if self.ca.as_deref() == Some("") && self.mode() != Mode::Disabled {
            return Err(invalid_url(
                "the path of the CA is empty; write ssl-ca=FILE, or remove the parameter",
            ));
        }
        if self.cert.is_some() != self.key.is_some() {
            return Err(invalid_url("a client certificate needs both ssl-cert and ssl-key"));
        }
        if self.mode() >= Mode::Required && !cfg!(feature = "tls-no-provider") {
            return Err(invalid_url("it requires TLS; enable the `tls` feature"));
        }
        Ok(())
    }

    pub(crate) fn mode(&self) -> Mode {
        match self.mode {
            // Unlike the `mysql` client, we never ignore a CA that the user has given.
            None | Some(Mode::Preferred | Mode::Required) if self.ca.is_some() => Mode::VerifyCa,
            Some(mode) => mode,
            None if self.cert.is_some() || self.sends_password => Mode::Required,
            None => Mode::Preferred,
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        cfg!(feature = "tls-no-provider") && self.mode() != Mode::Disabled
    }

    /// Reads the files. This blocks.
    pub(crate) fn load(&self) -> Result<SslOpts> {
        let read = |path: &String| read_pem(path).map(|pem| pem.into_bytes().into());
        let mut opts = SslOpts::default().with_danger_accept_invalid_certs(self.mode() < Mode::VerifyCa);
        if let Some(ca) = &self.ca {
            opts = opts.with_root_certs(vec![read(ca)?]).with_disable_built_in_roots(true);
            if self.mode() == Mode::VerifyCa {
                // mysql_async ignores a wrong name if the error's text contains this word. Current versions of rustls
                // no longer print the word, but they do print the expected name.
                opts = opts
                    .with_danger_skip_domain_validation(true)
                    .with_danger_tls_hostname_override(Some("NotValidForName"));
            }
        }
        #[cfg(feature = "tls-no-provider")]
        {
            // mysql_async only uses the default of the process. In the preferred mode, it may not need one at all.
            let providers = lock_core::crypto_providers!();
            if self.mode() > Mode::Preferred || !providers.is_unambiguous() {
                // An error means that one is installed already.
                let _ = std::sync::Arc::unwrap_or_clone(providers.choose()?).install_default();
            }
            if let (Some(cert), Some(key)) = (&self.cert, &self.key) {
                opts = opts
                    .with_client_identity(Some(mysql_async::ClientIdentity::new(read(cert)?, read(key)?)));
            }
        }
        Ok(opts)
    }
}
