//! Reads certificates and keys, and builds the rustls configuration.

use std::{
    collections::HashSet,
    fmt::Display,
    path::{Path, PathBuf},
    sync::Arc,
};

use lock_core::{__private::read_small_file, crypto_providers};
use parking_lot::Mutex;
use rustls::{
    ClientConfig, InconsistentKeys, RootCertStore, SupportedProtocolVersion,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};

use super::{
    errors::BadTlsSetup,
    tls::{Mode, TlsSettings},
    verifier::{Trust, Verifier, can_issue},
    warnings::warn_once,
};

/// Reads the files again for every connection, so that rotated certificates take effect without a restart.
pub(super) struct Loader {
    settings: TlsSettings,
    server: String,
    /// Keeps lock holders connected while a file is being replaced, or after it was deleted.
    last_good: Mutex<Option<ClientConfig>>,
    /// The default files that have existed. Replacing one must not turn off verification or authentication.
    seen_defaults: Mutex<HashSet<PathBuf>>,
}

impl Loader {
    pub(super) fn new(settings: TlsSettings, server: &str) -> Self {
        Self {
            settings,
            server: server.to_owned(),
            last_good: Mutex::new(None),
            seen_defaults: Mutex::default(),
        }
    }

    /// Blocks while it reads the files.
    pub(super) fn load(&self) -> Result<ClientConfig, BadTlsSetup> {
        let provider = crypto_providers!().choose().map_err(|error| BadTlsSetup(error.to_string()))?;
        let files = self.trust().and_then(|trust| Ok((trust, self.identity(&provider)?)));
        match files {
            Ok((trust, identity)) => {
                Ok(self.last_good.lock().insert(self.config(provider, trust, identity)?).clone())
            }
            Err(error) => {
                let Some(config) = self.last_good.lock().clone() else { return Err(error) };
                warn_once(&self.server, &format!("{error}; using the certificates that were loaded earlier"));
                Ok(config)
            }
        }
    }

    fn config(
        &self,
        provider: Arc<CryptoProvider>,
        trust: Option<Trust>,
        key: Option<CertifiedKey>,
    ) -> Result<ClientConfig, BadTlsSetup> {
        let versions: &[&SupportedProtocolVersion] = match (self.settings.no_tls12, self.settings.no_tls13) {
            (true, _) => &[&TLS13],
            (_, true) => &[&TLS12],
            _ => &[&TLS13, &TLS12],
        };
        let verifier = Verifier { trust, algorithms: provider.signature_verification_algorithms };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .map_err(|error| {
                BadTlsSetup(format!("the crypto provider supports none of the allowed TLS versions: {error}"))
            })?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config: ClientConfig = match key {
            Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
            None => builder.with_no_client_auth(),
        };
        config.enable_sni = !self.settings.no_sni;
        if self.settings.direct {
            config.alpn_protocols = vec![b"postgresql".to_vec()];
        }
        Ok(config)
    }

    /// Returns the file `name` in `~/.postgresql`, if it exists or has existed.
    fn default_file(&self, name: &str) -> Option<PathBuf> {
        let file: PathBuf = self.settings.directory.as_ref()?.join(name);
        if file.exists() {
            self.seen_defaults.lock().insert(file.clone());
        }
        self.seen_defaults.lock().get(&file).cloned()
    }

    /// Returns what the server's certificate is verified against, or `None` if it isn't verified.
    fn trust(&self) -> Result<Option<Trust>, BadTlsSetup> {
        let settings: &TlsSettings = &self.settings;
        let default_file = || self.default_file("root.crt").filter(|_| !settings.system_roots_only);
        let file: Option<PathBuf> = settings.root_file.clone().or_else(default_file);
        if file.is_none() && settings.mode < Mode::VerifyCa {
            return Ok(None);
        }
        if let Some(list) =
            settings.directory.as_ref().map(|home| home.join("root.crl")).filter(|list| list.exists())
        {
            return Err(bad_file(
                "sslcrl",
                &list,
                "revocation lists are not supported; move it to connect without it",
            ));
        }
        let certificates: Vec<CertificateDer<'static>> =
            file.map(|file| read_certificates("sslrootcert", &file)).transpose()?.unwrap_or_default();
        let mut file_roots = RootCertStore::empty();
        let mut system_roots = RootCertStore::empty();
        file_roots.add_parsable_certificates(certificates.iter().filter(|root| can_issue(root)).cloned());
        if certificates.is_empty() {
            system_roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        Ok(Some(Trust {
            certificates,
            file_roots,
            system_roots,
            checks_name: settings.mode == Mode::VerifyFull,
        }))
    }

    /// Returns the client certificate and its key.
    fn identity(&self, provider: &CryptoProvider) -> Result<Option<CertifiedKey>, BadTlsSetup> {
        let settings: &TlsSettings = &self.settings;
        if settings.no_client_certificate {
            return Ok(None);
        }
        let Some(file) = settings.certificate_file.clone().or_else(|| self.default_file("postgresql.crt"))
        else {
            return match &settings.key_file {
                Some(key_file) => Err(bad_file("sslkey", key_file, "`sslcert` is not set")),
                None => Ok(None),
            };
        };
        let chain: Vec<CertificateDer<'static>> = read_certificates("sslcert", &file)?;
        let key_file: PathBuf = (settings.key_file.clone().or_else(|| self.default_file("postgresql.key")))
            .ok_or_else(|| bad_file("sslcert", &file, "`sslkey` is not set"))?;
        let bytes: Vec<u8> = read("sslkey", &key_file)?;
        // The errors of these parsers are dropped, because they can quote the key.
        let key = (PrivateKeyDer::from_pem_slice(&bytes)
            .ok()
            .or_else(|| PrivateKeyDer::try_from(bytes).ok()))
        .and_then(|key| provider.key_provider.load_private_key(key).ok())
        .ok_or_else(|| bad_file("sslkey", &key_file, "expected an unencrypted RSA, ECDSA or Ed25519 key"))?;
        let identity = CertifiedKey::new(chain, key);
        // Any other error means that rustls cannot parse the certificate, as with version 1. The server can.
        if identity.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
            return Err(bad_file("sslkey", &key_file, "the key does not match the certificate"));
        }
        Ok(Some(identity))
    }
}

/// Reads a PEM file without its byte order marks, each of which would hide a section, or a binary key as it is.
fn read(parameter: &str, file: &Path) -> Result<Vec<u8>, BadTlsSetup> {
    let bytes: Vec<u8> = read_small_file(file).map_err(|error| bad_file(parameter, file, error))?;
    let text = String::from_utf8_lossy(&bytes).replace('\u{feff}', "");
    Ok(if text.contains("-----BEGIN") { text.into_bytes() } else { bytes })
}

fn read_certificates(parameter: &str, file: &Path) -> Result<Vec<CertificateDer<'static>>, BadTlsSetup> {
    let text: Vec<u8> = read(parameter, file)?;
    let certificates: Option<Vec<CertificateDer<'static>>> =
        CertificateDer::pem_slice_iter(&text).map(Result::ok).collect();
    certificates
        .filter(|certificates| !certificates.is_empty())
        .ok_or_else(|| bad_file(parameter, file, "expected certificates in PEM format"))
}

fn bad_file(parameter: &str, file: &Path, problem: impl Display) -> BadTlsSetup {
    // Some drivers accept the contents of the file in place of its path.
    let path = file.display().to_string();
    let shown = if path.contains("-----") { "(PEM text instead of a path)" } else { &path };
    BadTlsSetup(format!("cannot use the `{parameter}` file {shown}: {problem}"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn removing_the_default_root_file_does_not_turn_off_verification() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("root.crt");
        let loader =
            Loader::new(TlsSettings { directory: Some(home.path().into()), ..Default::default() }, "");
        fs::write(&file, rcgen::generate_simple_self_signed([]).unwrap().cert.pem()).unwrap();
        assert!(loader.trust().unwrap().is_some());
        fs::remove_file(file).unwrap();
        assert!(loader.trust().is_err(), "only an error makes `load` use the earlier certificates");
    }
}
