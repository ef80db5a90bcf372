//! Prepares rustls, and reads the certificate files that a URL specifies.

use std::sync::Arc;

use lock_core::{
    __private::{read_pem, unusable_tls_file},
    Result, crypto_providers,
};
use redis::{ClientTlsConfig, TlsCertificates};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};

use crate::config::{Target, TargetKind, TlsFiles, server::uses_tls};

impl Target {
    /// Makes sure that the client library, which only uses the default of the process, will find a crypto provider.
    pub(super) fn prepare_crypto_provider(&self) -> Result<()> {
        let providers = crypto_providers!();
        let needs_default = match &*self.kind {
            TargetKind::Single(client) => uses_tls(client),
            TargetKind::Custom { .. } => false,
            #[cfg(feature = "sentinel")]
            TargetKind::SentinelUrls { sentinels, primary } => {
                uses_tls(primary) || sentinels.iter().any(uses_tls)
            }
            // The clients that the application builds for Sentinel and for a cluster don't reveal their settings.
            #[cfg(feature = "sentinel")]
            TargetKind::Sentinel(_) => !providers.is_unambiguous(),
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { seeds, rebuild, .. } => {
                seeds.iter().any(uses_tls) || rebuild.is_none() && !providers.is_unambiguous()
            }
        };
        if needs_default {
            // An error means that one is installed already.
            let _ = Arc::unwrap_or_clone(providers.choose()?).install_default();
        }
        Ok(())
    }
}

impl TlsFiles {
    /// Reads the files, or returns their last valid contents.
    pub(super) async fn current(self: &Arc<Self>) -> Result<TlsCertificates> {
        let files = Arc::clone(self);
        self.reloader.reload(move || files.read()).await
    }

    fn read(&self) -> Result<TlsCertificates> {
        let identity = |cert| read_identity(cert, self.key.as_deref().unwrap_or(cert));
        Ok(TlsCertificates {
            root_cert: self.ca.as_deref().map(read_roots).transpose()?,
            client_tls: self.cert.as_deref().map(identity).transpose()?,
        })
    }
}

fn read_roots(path: &str) -> Result<Vec<u8>> {
    let (pem, roots) = read_certificates(path)?;
    match RootCertStore::empty().add_parsable_certificates(roots) {
        (_, 0) => Ok(pem),
        _ => Err(unusable_tls_file(path, "it contains an invalid certificate")),
    }
}

fn read_identity(cert_path: &str, key_path: &str) -> Result<ClientTlsConfig> {
    let (client_cert, chain) = read_certificates(cert_path)?;
    let client_key = read_pem(key_path)?.into_bytes();
    // The parser's error can quote the key.
    let key = PrivateKeyDer::from_pem_slice(&client_key)
        .map_err(|_| unusable_tls_file(key_path, "it contains no unencrypted private key in PEM format"))?;
    let provider = crypto_providers!().choose()?;
    CertifiedKey::from_der(chain, key, &provider).map_err(|error| {
        unusable_tls_file(cert_path, format!("it is invalid, or doesn't match the key in {key_path}"))
            .with_source(error)
    })?;
    Ok(ClientTlsConfig { client_cert, client_key })
}

fn read_certificates(path: &str) -> Result<(Vec<u8>, Vec<CertificateDer<'static>>)> {
    let pem = read_pem(path)?.into_bytes();
    match CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok((pem, certificates)),
        _ => Err(unusable_tls_file(path, "it is incomplete, or contains no certificate in PEM format")),
    }
}
