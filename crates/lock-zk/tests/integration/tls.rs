//! TLS, spoken with what ends it right before a real ZooKeeper.

use std::{net::SocketAddr, sync::Arc};

use lock_zk::Tls;
use rcgen::{BasicConstraints, Certificate, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::{
    RootCertStore, ServerConfig, crypto::ring, pki_types::PrivateKeyDer, server::WebPkiClientVerifier,
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

use crate::common::*;

/// Who issues certificates.
struct Authority {
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Result<Self> {
        let mut authority = CertificateParams::new(Vec::new())?;
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate()?;
        Ok(Self { certificate: authority.self_signed(&key)?, issuer: Issuer::new(authority, key) })
    }

    fn issue(&self, name: &str) -> Result<(Certificate, KeyPair)> {
        let key = KeyPair::generate()?;
        Ok((CertificateParams::new([name.to_owned()])?.signed_by(&key, &self.issuer)?, key))
    }

    /// What a server for 127.0.0.1 needs to be trusted by those who trust this one; clients may have to show a
    /// certificate of it too.
    fn server(&self, wants_identity: bool) -> Result<ServerConfig> {
        let provider = Arc::new(ring::default_provider());
        let config = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?;
        let config = if wants_identity {
            let mut roots = RootCertStore::empty();
            roots.add(self.certificate.der().clone())?;
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            config.with_client_cert_verifier(verifier.build()?)
        } else {
            config.with_no_client_auth()
        };
        let (certificate, key) = self.issue("127.0.0.1")?;
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        Ok(config.with_single_cert(vec![certificate.der().clone()], key)?)
    }
}

/// Ends TLS on a port of its own, and hands on what was said to `server`.
async fn ends_tls(config: ServerConfig, server: SocketAddr) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let acceptor = TlsAcceptor::from(Arc::new(config));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let mut client = acceptor.accept(client).await?;
                copy_bidirectional(&mut client, &mut TcpStream::connect(server).await?).await
            });
        }
    });
    Ok(address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn tls_works_if_both_sides_are_trusted() -> Result<()> {
    let (zookeeper, authority) = (ZooKeeper::start()?, Authority::new()?);
    let connect = async |address, tls: &Tls| {
        let target = Target::new(address)?.with_tls(tls.clone());
        soon("connecting", ZkLocker::connect(target, Options::default())).await
    };
    let (trusting, mistrusting) =
        (Tls::from_ca(&authority.certificate.pem())?, Tls::from_ca(&Authority::new()?.certificate.pem())?);
    let address = ends_tls(authority.server(false)?, zookeeper.address()).await?.to_string();
    assert_handoff(&*connect(&address, &trusting).await?, &*connect(&address, &trusting).await?, KEY).await;
    assert_rejected(connect(&address, &mistrusting).await, ErrorKind::Unavailable, "certificate is trusted");

    // Another server wants a certificate of the client.
    let address = ends_tls(authority.server(true)?, zookeeper.address()).await?.to_string();
    assert_rejected(connect(&address, &trusting).await, ErrorKind::Unavailable, "with_identity");
    let (certificate, key) = authority.issue("ann")?;
    let ann = trusting.with_identity(&certificate.pem(), &key.serialize_pem())?;
    Ok(connect(&address, &ann).await?.lock(KEY).await?.release().await?)
}
