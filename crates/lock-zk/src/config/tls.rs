//! TLS settings, from certificates and keys in PEM format.

use std::fmt;

use lock_core::{Error, ErrorKind, Result};
use rustls::crypto::CryptoProvider;
use zookeeper_client::TlsOptions;

/// The trusted CA and the client certificate for [TLS connections](crate::Target::with_tls).
///
/// # Examples
///
/// ```no_run
/// use lock_zk::{Target, Tls};
///
/// let authority = std::fs::read_to_string("/etc/zk/ca.pem").unwrap();
/// let target = Target::new("zk1:2281,zk2:2281,zk3:2281")?.with_tls(Tls::from_ca(&authority)?);
/// # Ok::<(), lock_zk::Error>(())
/// ```
#[derive(Clone, Default)]
pub struct Tls(pub(crate) TlsOptions);

impl Tls {
    /// Trusts the servers whose certificates were issued by `authority`, a CA certificate in PEM format.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`] if the text is not a certificate in PEM format.
    pub fn from_ca(authority: &str) -> Result<Self> {
        TlsOptions::new().with_pem_ca(authority).map(Self).map_err(not_pem)
    }

    /// Sets the client certificate and its private key, both in PEM format.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`] if the certificate or the key is not in PEM format.
    pub fn with_identity(self, certificate: &str, key: &str) -> Result<Self> {
        self.0.with_pem_identity(certificate, key).map(Self).map_err(not_pem)
    }
}

// The library's error is omitted, because it may contain part of a private key.
fn not_pem(_: zookeeper_client::Error) -> Error {
    Error::new(ErrorKind::InvalidInput, "invalid TLS certificate or key: expected PEM format")
        .without_effect()
}

/// Installs a default crypto provider, unless the application already has.
///
/// The client library leaves the choice to rustls, which panics if there is no default and more than one provider is
/// enabled. Any crate in the application can enable another provider.
pub(crate) fn install_crypto_provider() {
    if CryptoProvider::get_default().is_none() {
        // An error means that another thread was first.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}
