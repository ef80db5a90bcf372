//! TLS settings, from certificates and keys in PEM format.

use std::{
    fmt,
    path::{self, Path, PathBuf},
};

use lock_core::{
    __private::{read_pem, unusable_tls_file},
    Error, ErrorKind, Result,
};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use zookeeper_client::TlsOptions;

/// The trusted CA and the client certificate for [TLS connections](crate::Target::with_tls).
///
/// # Examples
///
/// ```no_run
/// use lock_zk::{Target, Tls};
///
/// let tls = Tls::from_ca_file("/etc/zk/ca.pem").with_identity_files("/etc/zk/ann.pem", "/etc/zk/ann.key");
/// let target = Target::new("zk1:2281,zk2:2281,zk3:2281")?.with_tls(tls);
/// # Ok::<(), lock_zk::Error>(())
/// ```
#[derive(Clone, Default)]
pub struct Tls {
    /// The settings that don't come from files.
    pub(crate) options: TlsOptions,
    ca_file: Option<PathBuf>,
    identity_files: Option<(PathBuf, PathBuf)>,
}

impl Tls {
    /// Trusts the servers whose certificates were issued by `authority`, a CA certificate in PEM format.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`] if the text is not a certificate in PEM format.
    pub fn from_ca(authority: &str) -> Result<Self> {
        Ok(Self { options: TlsOptions::new().with_pem_ca(authority).map_err(not_pem)?, ..Self::default() })
    }

    /// Like [`from_ca`](Self::from_ca), but reads the certificates from a file for each new connection.
    ///
    /// `connect` fails if the file is unusable. If that happens later, the locker logs a warning, and keeps using the
    /// certificates that it loaded last.
    #[must_use]
    pub fn from_ca_file(file: impl AsRef<Path>) -> Self {
        Self { ca_file: Some(absolute(file.as_ref())), ..Self::default() }
    }

    /// Sets the client certificate and its private key, both in PEM format.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`] if the certificate or the key is not in PEM format.
    pub fn with_identity(self, certificate: &str, key: &str) -> Result<Self> {
        let options = self.options.with_pem_identity(certificate, key).map_err(not_pem)?;
        Ok(Self { options, identity_files: None, ..self })
    }

    /// Like [`with_identity`](Self::with_identity), but reads files as [`from_ca_file`](Self::from_ca_file) does.
    #[must_use]
    pub fn with_identity_files(self, certificate: impl AsRef<Path>, key: impl AsRef<Path>) -> Self {
        Self { identity_files: Some((absolute(certificate.as_ref()), absolute(key.as_ref()))), ..self }
    }

    /// Returns the files, with the names of their parameters.
    pub(crate) fn files(&self) -> impl Iterator<Item = (&'static str, &PathBuf)> {
        let identity = self.identity_files.iter().flat_map(|(cert, key)| [("cert", cert), ("key", key)]);
        self.ca_file.iter().map(|ca| ("ca", ca)).chain(identity)
    }

    /// Blocks while it reads the files. The parsers' errors are omitted, because they may quote a private key.
    pub(crate) fn load(self) -> Result<TlsOptions> {
        const NO_CERTIFICATES: &str = "expected certificates in PEM format";
        let mut options = self.options;
        if let Some(file) = &self.ca_file {
            options = options
                .with_pem_ca(&read_pem(file)?)
                .map_err(|_| unusable_tls_file(file, NO_CERTIFICATES))?;
        }
        let Some((cert_file, key_file)) = &self.identity_files else { return Ok(options) };
        let (cert, key) = (read_pem(cert_file)?, read_pem(key_file)?);
        let leaf = CertificateDer::from_pem_slice(cert.as_bytes())
            .map_err(|_| unusable_tls_file(cert_file, NO_CERTIFICATES))?;
        let private_key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_| unusable_tls_file(key_file, "expected an unencrypted private key in PEM format"))?;
        // The library only checks the pair when it connects, which is too late to fall back to the previous one.
        ClientConfig::builder()
            .with_root_certificates(RootCertStore::empty())
            .with_client_auth_cert(vec![leaf], private_key)
            .map_err(|_| {
                unusable_tls_file(cert_file, "expected an X.509 version 3 certificate that matches the key")
            })?;
        options.with_pem_identity(&cert, &key).map_err(|_| unusable_tls_file(cert_file, NO_CERTIFICATES))
    }
}

/// The working directory can change before a file is read again.
fn absolute(file: &Path) -> PathBuf {
    path::absolute(file).unwrap_or_else(|_| file.into())
}

/// Returns a path for messages, unless a key was passed in its place.
pub(super) fn display(file: &Path) -> String {
    let path = file.display().to_string();
    if path.contains("-----BEGIN") { "(PEM text instead of a path)".to_owned() } else { path }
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
