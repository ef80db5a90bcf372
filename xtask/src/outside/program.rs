//! An application outside the workspace that has its own TLS, and acquires locks with and without TLS.

use std::{env, fs, sync::Arc};

use anyhow::{Context, Result, ensure};
use lock_any::{Address, OptionalExt, Options};
use rustls::{ServerConfig, crypto::CryptoProvider};
use tokio::{
    io,
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

const CA_FILE: &str = "ca.pem";

#[tokio::main]
async fn main() -> Result<()> {
    let has_ring = env::args().any(|argument| argument == "--has-ring");
    let [redis, etcd, postgres, mysql] =
        ["REDIS", "ETCD", "POSTGRES", "MYSQL"].map(|server| env::var(format!("LOCK_TEST_{server}")));
    let (redis, etcd) = (redis?, etcd?);
    // With two providers, the MySQL client needs one before it knows whether the server has TLS.
    let mysql = mysql? + if has_ring { "?ssl-mode=disabled" } else { "" };
    for url in [&redis, &format!("etcd:{etcd}"), &postgres?, &mysql] {
        check_locking(url).await?;
        ensure!(CryptoProvider::get_default().is_none(), "a connection without TLS installed a crypto provider");
    }
    if has_ring {
        for url in ["kube:http://127.0.0.1:8001/jobs", "s3://locks?endpoint=http://127.0.0.1:9000"] {
            println!("parsed {}", Address::new(url)?);
        }
        rustls::crypto::aws_lc_rs::default_provider().install_default().expect("cannot install a crypto provider");
    }

    let acceptor = own_tls()?;
    let port = serve_tls(&acceptor, &redis).await?;
    check_locking(&format!("rediss://127.0.0.1:{port}?ca={CA_FILE}")).await?;
    let port = serve_tls(&acceptor, &etcd).await?;
    check_locking(&format!("etcd:https://127.0.0.1:{port}?ca={CA_FILE}")).await
}

async fn check_locking(url: &str) -> Result<()> {
    let address = Address::new(url)?;
    let locks = address.clone().connect(Options::default().with_prefix("outside")).await?;
    let guard = locks.try_lock("orders/42").await.context("the key was already locked")?;
    ensure!(locks.try_lock("orders/42").await.optional()?.is_none(), "a held lock was acquired a second time");
    println!("{address}: acquired a lock with fencing token {}", guard.fencing_token());
    guard.release().await?;
    locks.close().await;
    Ok(())
}

/// Uses rustls as most applications do, which panics if our crates have enabled a second provider.
fn own_tls() -> Result<TlsAcceptor> {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    fs::write(CA_FILE, identity.cert.pem())?;
    let mut config = ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], identity.signing_key.into())?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config).into())
}

/// Starts a proxy that terminates TLS for the first server in `urls`, and returns its port.
async fn serve_tls(acceptor: &TlsAcceptor, urls: &str) -> Result<u16> {
    let server = urls.split([',', '/']).nth(2).context("expected SCHEME://HOST:PORT")?.to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    let acceptor = acceptor.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (handshake, server) = (acceptor.accept(client), server.clone());
            tokio::spawn(async move {
                io::copy_bidirectional(&mut handshake.await?, &mut TcpStream::connect(server).await?).await
            });
        }
    });
    Ok(port)
}
