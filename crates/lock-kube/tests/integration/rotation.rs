//! Tokens and certificates that change while a locker is running.

use std::{
    convert::Infallible,
    fs,
    time::{Duration, SystemTime},
};

use anyhow::Result;
use lock_conformance::{DeniedRequest, HANG_TIMEOUT, assert_rejected, assert_survives_rotations, eventually};
use lock_kube::{Credential, CredentialProvider, ErrorKind, KubeLocker, Target, lock_core::Locker};
use serde_json::json;
use test_cluster::{Proxy, scaled};
use tokio::time;

use crate::common::{CLIENT_CERTIFICATE, GUEST_CERTIFICATE, Namespace, long_ttl};

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_survives_revoked_tokens() -> Result<()> {
    let namespace = Namespace::create().await?;
    namespace.account(&["get", "create", "update", "watch"])?;
    let (kube, name) = (namespace.kube, &namespace.name);
    let api = format!("/api/v1/namespaces/{name}");
    let mut previous_url: Option<String> = None;
    // Each token is bound to a Secret, and deleting that revokes it.
    let mut rotate = async |number: u32| -> Result<Credential> {
        let secret: String = number.to_string();
        namespace.post(&format!("{api}/secrets"), &json!({ "metadata": { "name": secret } }))?;
        let spec = json!({ "boundObjectRef": { "apiVersion": "v1", "kind": "Secret", "name": secret } });
        let path = format!("{api}/serviceaccounts/get-create-update-watch/token");
        let response = namespace.post(&path, &json!({ "spec": spec }))?;
        if let Some(url) = &previous_url {
            kube.call("DELETE", &format!("{api}/secrets/{}", number - 1), "")?;
            // The server caches a successful authentication for ten seconds.
            eventually("the revocation", Duration::from_secs(10) + HANG_TIMEOUT.get(), || async {
                time::sleep(Duration::from_millis(200)).await; // why: each attempt costs a TLS handshake
                let error = KubeLocker::connect(url, long_ttl()).await.err();
                error.filter(|error| error.kind() == ErrorKind::Auth).ok_or("the token still works")
            })
            .await;
        }
        let token: &str = response["status"]["token"].as_str().unwrap_or_default();
        previous_url = Some(namespace.url_with(token)?);
        Ok(token.into())
    };
    let proxy = Proxy::start(kube.address())?;
    let target =
        Target::new(&format!("kube:https://{}/{name}?ca={}", proxy.address(), kube.ca_file().display()))?;
    let connect = async |provider, options| {
        let locks = KubeLocker::connect(target.clone().with_credential_provider(provider), options).await;
        Locker::clone(&locks.unwrap())
    };
    let rotate = async |number| rotate(number).await.unwrap();
    let replace_user = async || {
        let token = namespace.account(&["create", "get", "update", "watch"]).unwrap();
        let bindings = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{name}/rolebindings");
        kube.call("DELETE", &format!("{bindings}/get-create-update-watch"), "").unwrap();
        token.into()
    };
    assert_survives_rotations(rotate, replace_user, DeniedRequest::IsRetried, connect, || proxy.reset_all())
        .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_provider_may_be_slower_than_a_request_but_requires_tls() -> Result<()> {
    let namespace = Namespace::create().await?;
    let token = Credential::new(namespace.account(&["get"])?);
    let timeout: Duration = scaled(Duration::from_secs(2));
    let fetch = move || {
        let token = token.clone();
        async move {
            time::sleep(timeout * 5 / 4).await; // why: models a slow plugin
            Ok::<_, Infallible>(token.with_expiry(SystemTime::now() + timeout / 4))
        }
    };
    let connect = async |url: String| {
        let provider = CredentialProvider::new(fetch.clone()).with_timeout(HANG_TIMEOUT.get());
        let target = Target::new(&url)?.with_credential_provider(provider);
        KubeLocker::connect(target, long_ttl().with_request_timeout(timeout)).await
    };
    let url: String = namespace.url_with("replaced")?;
    // A busy server can exceed the short timeout too. Each attempt has its own provider.
    eventually("a request to wait for the provider", 2 * HANG_TIMEOUT.get(), || async {
        let locks = connect(url.clone()).await?;
        time::sleep(timeout / 4).await; // why: the token expires while the locker is idle
        locks.holder("leader").await
    })
    .await;

    let plain = format!("kube:http://{}/default", namespace.kube.proxy_address());
    assert_rejected(connect(plain).await, ErrorKind::InvalidInput, "without encryption");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_files_are_read_again() -> Result<()> {
    let namespace = Namespace::create().await?;
    let proxy = Proxy::start(namespace.kube.address())?;
    let ca: String = fs::read_to_string(namespace.kube.ca_file())?;
    let mut url = format!("kube:https://{}/{}?", proxy.address(), namespace.name);
    for (name, pem) in [("ca", &ca), ("cert", &GUEST_CERTIFICATE.0), ("key", &GUEST_CERTIFICATE.1)] {
        url += &format!("&{name}={}", namespace.file(name, pem)?.display());
    }
    let locks = KubeLocker::connect(url, long_ttl()).await?;

    // The guest's certificate stays in use until the new one has its key. A broken CA file doesn't delay that.
    namespace.file("ca", &ca[..100])?;
    namespace.file("cert", &CLIENT_CERTIFICATE.0)?;
    assert_rejected(locks.holder("leader").await, ErrorKind::Auth, "permission denied");
    namespace.file("key", &CLIENT_CERTIFICATE.1)?;
    locks.holder("leader").await?;

    let reconnect_with = async |ca: &str| {
        namespace.file("ca", ca).unwrap();
        proxy.reset_all();
        locks.holder("leader").await
    };
    assert_rejected(reconnect_with(&GUEST_CERTIFICATE.0).await, ErrorKind::Unavailable, "not trusted");
    reconnect_with(&format!("{}\u{feff}{}", GUEST_CERTIFICATE.0, ca.replace('\n', "\r\n"))).await?;
    Ok(())
}
