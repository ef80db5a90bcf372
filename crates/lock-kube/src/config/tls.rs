//! Sets up TLS from certificates and keys.

use std::{io, sync::Arc};

use lock_core::Result;
use rustls::{
    ClientConfig, InconsistentKeys, RootCertStore,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    sign::{CertifiedKey, SigningKey, SingleCertAndKey},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::config::files::misconfigured;

/// Certificates and keys in PEM format.
pub(crate) struct TlsSettings {
    /// `None` means the system's root certificates.
    pub(crate) ca: Option<Vec<u8>>,
    pub(crate) cert: Option<Vec<u8>>,
    pub(crate) key: Option<Vec<u8>>,
    /// The name that the server's certificate must have, if that isn't the host.
    pub(crate) server_name: Option<String>,
}

/// Encrypts the connections to one server.
#[derive(Clone)]
pub(crate) struct Tls {
    connector: TlsConnector,
    server_name: ServerName<'static>,
}

impl Tls {
    pub(crate) fn new(settings: &TlsSettings, host: &str) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &settings.ca {
            Some(pem) => certificates("CA certificate", pem)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        // The provider is explicit, because the application may have installed none, or another one.
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("ring supports TLS 1.2 and 1.3")
            .with_root_certificates(roots);
        let config = match &settings.cert {
            None => builder.with_no_client_auth(),
            Some(cert) => {
                let key = certified_key(cert, settings.key.as_deref().unwrap_or_default())?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)))
            }
        };
        let name: &str = settings.server_name.as_deref().unwrap_or(host);
        let server_name: ServerName<'static> = ServerName::try_from(name.to_owned())
            .map_err(|_| misconfigured(format!("{name:?} is not a valid host name for TLS")))?;
        Ok(Self { connector: TlsConnector::from(Arc::new(config)), server_name })
    }

    pub(crate) async fn connect(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        self.connector.connect(self.server_name.clone(), stream).await
    }
}

/// Unlike `with_client_auth_cert`, this accepts X.509 version 1 certificates, which some distributions issue.
fn certified_key(cert: &[u8], key: &[u8]) -> Result<CertifiedKey> {
    // The parser's error can quote the key, so it is left out.
    let key: PrivateKeyDer<'static> = PrivateKeyDer::from_pem_slice(key)
        .map_err(|_| misconfigured("the client key is not an unencrypted key in PEM format"))?;
    let key: Arc<dyn SigningKey> = ring::sign::any_supported_type(&key).map_err(|_| {
        misconfigured(
            "the client key is damaged or not supported; use RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519 \
             (not P-521), or connect through `kubectl proxy`",
        )
    })?;
    let certified = CertifiedKey::new(certificates("client certificate", cert)?, key);
    match certified.keys_match() {
        Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err(misconfigured("the client key does not belong to the client certificate"))
        }
        _ => Ok(certified),
    }
}

fn certificates(what: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let parsed: Option<Vec<CertificateDer<'static>>> =
        CertificateDer::pem_slice_iter(pem).map(|certificate| certificate.ok()).collect();
    parsed
        .filter(|parsed| !parsed.is_empty())
        .ok_or_else(|| misconfigured(format!("the {what} is not in PEM format")))
}

#[cfg(test)]
mod tests {
    use base64::{Engine, prelude::BASE64_STANDARD};
    use rcgen::{Certificate, CertificateParams, KeyPair};

    use super::*;

    #[test]
    fn a_client_certificate_may_have_version_1_but_not_another_key() {
        let [key, other]: [KeyPair; 2] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let cert: Certificate = CertificateParams::default().self_signed(&key).unwrap();
        let error = certified_key(cert.pem().as_bytes(), other.serialize_pem().as_bytes()).unwrap_err();
        assert!(error.to_string().contains("does not belong"), "{error}");

        let mut der: Vec<u8> = cert.der().to_vec();
        let version: usize = der.windows(5).position(|field| field == [0xa0, 3, 2, 1, 2]).unwrap();
        der[version + 4] = 0;
        let pem = format!(
            "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
            BASE64_STANDARD.encode(der)
        );
        certified_key(pem.as_bytes(), key.serialize_pem().as_bytes()).unwrap();
    }
}
