//! TLS connections, through a proxy that terminates TLS in front of a real server.

use std::{fs, net::SocketAddr, sync::Arc};

use lock_zk::Tls;
use rcgen::KeyPair;
use rustls::{
    RootCertStore, ServerConfig, crypto::ring, pki_types::PrivateKeyDer, server::WebPkiClientVerifier,
};
use test_certs::{Authority, issue};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

use test_cluster::timing::TIMED_OUT;

use crate::common::*;

/// Returns a server configuration with a certificate for 127.0.0.1 from `authority`. It can also require a
/// client certificate from the same authority.
fn server(authority: &Authority, requires_client_cert: bool) -> Result<ServerConfig> {
    let provider = Arc::new(ring::default_provider());
    let config =
        ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions()?;
    let config = if requires_client_cert {
        let mut roots = RootCertStore::empty();
        roots.add(authority.der().clone())?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        config.with_client_cert_verifier(verifier.build()?)
    } else {
        config.with_no_client_auth()
    };
    let (certificate, key) = issue(authority, "127.0.0.1")?;
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    Ok(config.with_single_cert(vec![certificate.der().clone()], key)?)
}

/// Starts a proxy that terminates TLS and forwards to `server`, and returns its address.
async fn start_tls_proxy(config: ServerConfig, server: SocketAddr) -> Result<SocketAddr> {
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
#[ignore = "slow; `cargo xtask test-all --full --weekly` runs it"]
async fn tls_works_if_both_sides_are_trusted() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let authority = test_certs::authority("ca")?;
    let connect = async |address, tls: &Tls| {
        let target = Target::new(address)?.with_tls(tls.clone());
        soon("connecting", ZkLocker::connect(target, Options::default())).await
    };
    let right_ca = Tls::from_ca(&authority.pem())?;
    let wrong_ca = Tls::from_ca(&test_certs::authority("ca")?.pem())?;
    let address = start_tls_proxy(server(&authority, false)?, zookeeper.address()).await?.to_string();
    assert_handoff(&*connect(&address, &right_ca).await?, &*connect(&address, &right_ca).await?, KEY).await;
    assert_rejected(connect(&address, &wrong_ca).await, ErrorKind::Unavailable, "certificate is trusted");

    // Connecting, listing and a refused attempt each take several round trips.
    let slow = Proxy::start(address.parse()?)?;
    let slow_address = slow.address().to_string();
    let _guard = connect(&address, &right_ca).await?.lock("held").await?;
    slow.set(ToClient, Delay(Duration::from_secs(1)));
    let locks = connect(&slow_address, &right_ca).await.context(TIMED_OUT)?;
    let (holder, attempt) =
        tokio::try_join!(locks.holder("held"), async { locks.try_lock("held").await.optional() })
            .context(TIMED_OUT)?;
    ensure!(holder.is_some() && attempt.is_none());

    // This server requires a client certificate.
    let address = start_tls_proxy(server(&authority, true)?, zookeeper.address()).await?.to_string();
    assert_rejected(connect(&address, &right_ca).await, ErrorKind::Unavailable, "cert=FILE");
    let (certificate, key) = issue(&authority, "ann")?;
    let ann = right_ca.with_identity(&certificate.pem(), &key.serialize_pem())?;
    Ok(connect(&address, &ann).await?.lock(KEY).await?.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full --weekly` runs it"]
async fn a_holder_keeps_its_lock_while_certificate_files_are_replaced() -> Result<()> {
    log::capture();
    let zookeeper = ZooKeeper::start()?;
    let proxy = Proxy::start(zookeeper.address())?;
    let files = tempfile::tempdir()?;
    let directory = files.path().display();
    let connect = |query: &str| {
        ZkLocker::connect(format!("{}?{query}", proxy.address()), Options::default().with_ttl(LONG_TTL))
    };
    let query = format!("ca={directory}/ca&cert={directory}/cert&key={directory}/key");
    assert_rejected(connect("tls=true").await, ErrorKind::InvalidInput, "add ca=FILE");
    assert_rejected(connect(&query).await, ErrorKind::InvalidInput, "cannot use the TLS file");
    let rotate = async || {
        let authority = test_certs::authority("ca")?;
        let (cert, key) = issue(&authority, "ann")?;
        for (name, pem) in [("ca", authority.pem()), ("cert", cert.pem()), ("key", key.serialize_pem())] {
            fs::write(files.path().join(name), format!("\u{feff}{pem}").replace('\n', "\r\n"))?;
        }
        proxy.retarget(start_tls_proxy(server(&authority, true)?, zookeeper.address()).await?);
        anyhow::Ok(())
    };
    rotate().await?;
    let locks = connect(&query).await?;
    let guard = locks.lock(KEY).await?;

    fs::write(files.path().join("key"), KeyPair::generate()?.serialize_pem())?;
    proxy.reset_all();
    assert_verified(&guard).await;
    ensure!(log::warnings_containing("TLS files").concat().contains("using the previous ones"));

    rotate().await?;
    proxy.reset_all();
    assert_verified(&guard).await;
    Ok(guard.release().await?)
}
