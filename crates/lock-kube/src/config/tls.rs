//! Sets up TLS from certificates and keys.

use std::{io, sync::Arc};

use lock_core::{__private::TlsReloader, Result, crypto_providers};
use rustls::{
    ClientConfig, InconsistentKeys,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    sign::{CertifiedKey, SigningKey, SingleCertAndKey},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::config::{
    files::{Pem, misconfigured},
    verifier::Verifier,
};

#[derive(Clone, Default)]
pub(crate) struct TlsSettings {
    /// `None` means the system's root certificates.
    pub(crate) ca: Option<Pem>,
    pub(crate) cert: Option<Pem>,
    pub(crate) key: Option<Pem>,
    /// The name that the server's certificate must have, if that isn't the host.
    pub(crate) server_name: Option<String>,
    /// Whether any server certificate is accepted.
    pub(crate) is_insecure: bool,
}

/// Encrypts the connections to one server.
pub(crate) struct Tls {
    settings: TlsSettings,
    server_name: ServerName<'static>,
    /// The verifier without a CA. It is only created once, because loading the system's certificates is slow.
    default_verifier: Arc<Verifier>,
    // These are separate, so that a missing CA file doesn't keep an expired client certificate in use.
    verifier: TlsReloader<Arc<Verifier>>,
    client_key: TlsReloader<CertifiedKey>,
}

impl Tls {
    pub(crate) fn new(settings: TlsSettings, host: &str) -> Result<Self> {
        let name: &str = settings.server_name.as_deref().unwrap_or(host);
        let server_name: ServerName<'static> = ServerName::try_from(name.to_owned())
            .map_err(|_| misconfigured(format!("{name:?} is not a valid host name for TLS")))?;
        let roots = settings.ca.is_none().then(|| rustls_native_certs::load_native_certs().certs);
        let default_verifier = Arc::new(Verifier::new(roots.unwrap_or_default(), settings.is_insecure)?);
        let (verifier, client_key) = Default::default();
        Ok(Self { settings, server_name, default_verifier, verifier, client_key })
    }

    pub(crate) async fn connect(
        &self,
        stream: TcpStream,
        plugin_certificate: Option<String>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let config = self.load(plugin_certificate).await.map_err(io::Error::other)?;
        TlsConnector::from(Arc::new(config)).connect(self.server_name.clone(), stream).await
    }

    /// Reads the files. After the first call, the previous contents replace any that are unusable.
    pub(crate) async fn load(&self, plugin_certificate: Option<String>) -> Result<ClientConfig> {
        let TlsSettings { ca, cert, key, .. } = self.settings.clone();
        let verifier: Arc<Verifier> = match ca {
            Some(ca) => {
                let load =
                    move || Ok(Verifier::new(certificates("CA certificate", &ca.read()?)?, false)?.into());
                self.verifier.reload(load).await?
            }
            None => Arc::clone(&self.default_verifier),
        };
        let builder = ClientConfig::builder_with_provider(crypto_providers!().choose()?)
            .with_safe_default_protocol_versions()
            .map_err(|error| misconfigured(format!("the installed crypto provider is unusable: {error}")))?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let (cert, key): (Pem, Pem) = match (plugin_certificate.map(|pem| Pem::Data(pem.into())), cert, key) {
            (Some(both), ..) => (both.clone(), both),
            (None, Some(cert), Some(key)) => (cert, key),
            (None, Some(_), None) => {
                return Err(misconfigured("the kubeconfig has a client certificate, but no `client-key`"));
            }
            (None, None, _) => return Ok(builder.with_no_client_auth()),
        };
        let key = self.client_key.reload(move || certified_key(&cert.read()?, &key.read()?)).await?;
        Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))))
    }
}

/// Unlike `with_client_auth_cert`, this accepts X.509 version 1 certificates, which some distributions issue.
pub(super) fn certified_key(cert: &[u8], key: &[u8]) -> Result<CertifiedKey> {
    // The parser's error can quote the key, so it is left out.
    let key: PrivateKeyDer<'static> = PrivateKeyDer::from_pem_slice(key)
        .map_err(|_| misconfigured("the client key is not an unencrypted key in PEM format"))?;
    let key: Arc<dyn SigningKey> = crypto_providers!().choose()?.key_provider.load_private_key(key).map_err(|_| {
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
