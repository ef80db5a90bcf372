//! Verifies a server's certificate as strictly as `sslmode` requires.

use std::time::Duration;

use rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime},
    server::ParsedCertificate,
};
use webpki::RawPublicKeyEntity;
use x509_cert::{
    Certificate, TbsCertificate,
    der::{
        Decode, Encode,
        oid::db::{rfc4519::COMMON_NAME, rfc5280::ID_CE_SUBJECT_ALT_NAME},
    },
    ext::pkix::BasicConstraints,
};

#[derive(Debug)]
pub(super) struct Trust {
    /// The contents of the root file. The server may present one of these certificates itself.
    pub(super) certificates: Vec<CertificateDer<'static>>,
    pub(super) file_roots: RootCertStore,
    /// Anyone can get a certificate from a public CA, so these roots always require a matching host name.
    pub(super) system_roots: RootCertStore,
    /// Whether the host name must also match for a certificate that is trusted through the root file.
    pub(super) checks_name: bool,
}

/// Even without `trust`, the server has to prove that it owns its certificate. Channel binding relies on that.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) trust: Option<Trust>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else { return Ok(ServerCertVerified::assertion()) };
        if trust.certificates.iter().any(|trusted| trusted == certificate) {
            verify_pinned(certificate, Some(host).filter(|_| trust.checks_name), now)?;
            return Ok(ServerCertVerified::assertion());
        }
        let parsed: ParsedCertificate<'_> = certificate.try_into()?;
        let verify_chain = |roots: &RootCertStore| {
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, self.algorithms.all)
        };
        let checks_name = match verify_chain(&trust.file_roots) {
            Ok(()) => trust.checks_name,
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                verify_chain(&trust.system_roots)?;
                true
            }
            Err(error) => return Err(error),
        };
        if checks_name {
            verify_server_name(&parsed, host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // rustls has no function for a bare key in TLS 1.2, where one scheme can map to several algorithms.
        let key: SubjectPublicKeyInfoDer<'_> = public_key(certificate)?;
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| algorithms.iter());
        if algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature_with_raw_key(
            message,
            &public_key(certificate)?,
            signed,
            &self.algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Parses a certificate of any version. rustls accepts only version 3.
fn decode(certificate: &CertificateDer<'_>) -> Result<TbsCertificate, Error> {
    Ok(Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?.tbs_certificate)
}

fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    if let Ok(parsed) = ParsedCertificate::try_from(certificate) {
        return Ok(parsed.subject_public_key_info());
    }
    let key: Vec<u8> =
        decode(certificate)?.subject_public_key_info.to_der().map_err(|_| CertificateError::BadEncoding)?;
    Ok(key.into())
}

fn check_validity(certificate: &TbsCertificate, now: UnixTime) -> Result<(), Error> {
    let now = Duration::from_secs(now.as_secs());
    if now < certificate.validity.not_before.to_unix_duration() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > certificate.validity.not_after.to_unix_duration() {
        return Err(CertificateError::Expired.into());
    }
    Ok(())
}

/// Returns whether a certificate in the root file can vouch for others. Unlike libpq, rustls would also accept one that
/// has expired, or that is marked as not being a CA.
pub(super) fn can_issue(certificate: &CertificateDer<'_>) -> bool {
    decode(certificate).is_ok_and(|root: TbsCertificate| {
        let is_leaf = matches!(root.get(), Ok(Some((_, BasicConstraints { ca: false, .. }))));
        !is_leaf && check_validity(&root, UnixTime::now()).is_ok()
    })
}

/// Verifies a certificate that is itself in the root file.
///
/// `openssl req -x509` marks a self-signed certificate as a CA and puts the host name only in the common name. libpq
/// accepts both, and the chain verification of rustls accepts neither.
fn verify_pinned(
    certificate: &CertificateDer<'_>,
    host: Option<&ServerName<'_>>,
    now: UnixTime,
) -> Result<(), Error> {
    let decoded: TbsCertificate = decode(certificate)?;
    check_validity(&decoded, now)?;
    let Some(host) = host else { return Ok(()) };
    if decoded.extensions.iter().flatten().any(|extension| extension.extn_id == ID_CE_SUBJECT_ALT_NAME) {
        return verify_server_name(&certificate.try_into()?, host);
    }
    let mut attributes = decoded.subject.0.iter().flat_map(|names| names.0.iter());
    match attributes.find(|attribute| attribute.oid == COMMON_NAME) {
        Some(name) if name.value.value().eq_ignore_ascii_case(host.to_str().as_bytes()) => Ok(()),
        _ => Err(CertificateError::NotValidForName.into()),
    }
}
