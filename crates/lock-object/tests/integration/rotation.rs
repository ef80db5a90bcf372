//! A locker keeps working while its access key and its CA are replaced.

use std::{fs, num::NonZeroU32, sync::Arc};

use anyhow::Result;
use lock_conformance::{DeniedRequest, assert_rejected, assert_survives_rotations};
use lock_object::{Credential, ErrorKind, ObjectLocker, Target};
use parking_lot::Mutex;
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    pbkdf2,
};
use rustls::{ServerConfig, pki_types::PrivatePkcs8KeyDer};
use test_cluster::{
    Proxy,
    minio::{self, BUCKET, SECRET_ACCESS_KEY},
};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::common::{MINIO, options, s3};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 15 seconds"]
async fn a_leader_survives_rotations() -> Result<()> {
    let proxy = Proxy::start(MINIO.address())?;
    let target = Target::new(&format!("s3://{BUCKET}/rotation?endpoint=http://{}", proxy.address()))?;
    let admin = async |method: &str, call: &str, body: Vec<u8>| {
        s3(method, &format!("minio/admin/v3/{call}"), body).await.unwrap();
    };
    let set_policy = async |id: &str, policy: &str| {
        let call = format!("set-user-or-group-policy?policyName={policy}&userOrGroup={id}&isGroup=false");
        admin("PUT", &call, Vec::new()).await;
    };
    let add_user = async |id: &str, secret: &str| {
        let user = format!(r#"{{"secretKey":"{secret}","status":"enabled"}}"#);
        admin("PUT", &format!("add-user?accessKey={id}"), encrypt(user)).await;
        set_policy(id, "readwrite").await;
    };
    let mut previous: Option<Target> = None;
    // Two rotations change the secret, and one deletes the access key ID.
    let rotate = async |number: u32| {
        let (id, secret) = (format!("user-{}", number / 2), format!("secret-{number}"));
        add_user(&id, &secret).await;
        if number == 2 {
            admin("DELETE", "remove-user?accessKey=user-0", Vec::new()).await;
        }
        if let Some(revoked) = previous.replace(target.clone().with_credentials(&id, &secret)) {
            assert_rejected(
                ObjectLocker::connect(revoked, options()).await,
                ErrorKind::Auth,
                "authentication",
            );
        }
        Credential::new(secret).with_username(id)
    };
    let connect = async |provider, options| {
        let target = target.clone().with_credential_provider(provider);
        (*ObjectLocker::connect(target, options).await.unwrap()).clone()
    };
    let replace_user = async || {
        add_user("user-2", "secret-4").await;
        set_policy("user-1", "diagnostics").await;
        Credential::new("secret-4").with_username("user-2")
    };
    assert_survives_rotations(rotate, replace_user, DeniedRequest::IsRetried, connect, || proxy.reset_all())
        .await;
    Ok(())
}

/// Encrypts a request for MinIO's admin API, with a salt and a nonce of zeros.
fn encrypt(json: String) -> Vec<u8> {
    const PBKDF2_AES_GCM: u8 = 2;
    const LAST_FRAGMENT: u8 = 0x80;
    let (salt, mut key, rounds) = ([0; 32], [0; 32], NonZeroU32::new(8192).unwrap());
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, &salt, SECRET_ACCESS_KEY.as_bytes(), &mut key);
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).unwrap());
    let seal = |sequence: u8, associated: &[u8], mut data: Vec<u8>| {
        let nonce = Nonce::assume_unique_for_key([0, 0, 0, 0, 0, 0, 0, 0, sequence, 0, 0, 0]);
        key.seal_in_place_append_tag(nonce, Aad::from(associated), &mut data).unwrap();
        data
    };
    let associated: Vec<u8> = [vec![LAST_FRAGMENT], seal(0, &[], Vec::new())].concat();
    [&salt[..], &[PBKDF2_AES_GCM], &[0; 8], &seal(1, &associated, json.into())].concat()
}

#[tokio::test]
async fn a_rewritten_ca_bundle_is_used() -> Result<()> {
    let ((first, old_ca), (second, new_ca)) = (certificate()?, certificate()?);
    let (listener, store) = (TcpListener::bind("127.0.0.1:0").await?, MINIO.address());
    let proxy = Proxy::start(listener.local_addr()?)?;
    let acceptor = Arc::new(Mutex::new(first));
    let current = Arc::clone(&acceptor);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let client = current.lock().accept(client);
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(&mut client.await?, &mut TcpStream::connect(store).await?).await
            });
        }
    });
    let ca = tempfile::NamedTempFile::new()?;
    let url = format!("{}&ca={}", minio::url(proxy.port()).replace("http:", "https:"), ca.path().display());
    let connect = || ObjectLocker::connect(&url, options().with_inspect_only(true));
    assert_rejected(connect().await, ErrorKind::InvalidInput, "CA bundle");
    fs::write(&ca, old_ca)?;
    let locker = connect().await?;

    *acceptor.lock() = second;
    proxy.reset_all();
    fs::write(&ca, &new_ca[..100])?;
    assert_rejected(locker.holder("a").await, ErrorKind::Unavailable, "cannot connect");
    fs::write(&ca, format!("\u{feff}{}", new_ca.replace('\n', "\r\n")))?;
    locker.holder("a").await?;
    Ok(())
}

fn certificate() -> Result<(TlsAcceptor, String)> {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
    let config = ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key.into())?;
    Ok((Arc::new(config).into(), issued.cert.pem()))
}
