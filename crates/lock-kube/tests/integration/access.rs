//! Credentials, permissions and the ways to find a cluster.

use std::{env, path::PathBuf, process::Command, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use lock_conformance::{HANG_TIMEOUT, assert_handoff, assert_rejected, eventually, test_subprocess};
use lock_kube::{ErrorKind, KubeLocker, OptionalExt, Options};
use serde_json::json;
use test_cluster::{
    kube::KUBECTL,
    scaled,
    timing::SCALE_VARIABLE,
    tools::{self, Executable},
};
use tokio::time;

use crate::common::{CLIENT_CERTIFICATE, Namespace, long_ttl};

#[tokio::test(flavor = "multi_thread")]
async fn get_create_and_update_are_sufficient() -> Result<()> {
    let namespace = Namespace::create().await?;
    let url: String = namespace.url_with(&namespace.account(&["get", "create", "update"])?)?;
    // The holder's lease outlasts the test, so the waiter only gets the lock if it polls.
    let holder = KubeLocker::connect(&url, long_ttl()).await?;
    let options = Options::default().with_ttl(scaled(Duration::from_secs(30)));
    let waiter = KubeLocker::connect(&url, options).await?;
    assert_handoff(&holder, &waiter, "leader").await;
    assert_rejected(holder.holders(None).await, ErrorKind::Auth, "allows `list` on `leases`");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_installed_crypto_provider_is_used() -> Result<()> {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let installed = rustls::crypto::CryptoProvider::get_default().context("no provider is installed")?;
    let namespace = Namespace::create().await?;
    let url: String = namespace.url_with(&namespace.account(&["get", "create", "update"])?)?;
    let _guard = KubeLocker::connect(&url, long_ttl()).await?.lock("leader").await?;
    assert!(Arc::strong_count(installed) > 1, "no connection refers to the provider");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_permission_is_reported() -> Result<()> {
    let namespace = Namespace::create().await?;
    namespace.locker(long_ttl()).await?.lock("released").await?.release().await?;
    for (missing, granted, key) in [
        ("get", ["create", "update"], "new"),
        ("create", ["get", "update"], "new"),
        ("update", ["get", "create"], "released"),
    ] {
        let url: String = namespace.url_with(&namespace.account(&granted)?)?;
        let locks = KubeLocker::connect(url, long_ttl()).await?;
        assert_rejected(locks.lock(key).await, ErrorKind::Auth, &format!("allows `{missing}` on `leases`"));
    }
    Ok(())
}

/// An API server that hasn't loaded its Roles yet responds as if they had been deleted.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_survives_a_temporary_denial() -> Result<()> {
    let namespace = Namespace::create().await?;
    let token: String = namespace.account(&["get"])?;
    let locks = KubeLocker::connect(namespace.url_with(&token)?, long_ttl()).await?;
    assert!(locks.holder("leader").await?.is_none());

    namespace.url_with("wrong-secret")?;
    assert_rejected(locks.holder("leader").await, ErrorKind::Unavailable, "authentication failed");
    namespace.url_with(&token)?;
    assert!(locks.holder("leader").await?.is_none());

    let role = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{}/roles/get", namespace.name);
    namespace.kube.call("DELETE", &role, "")?;
    let denied = eventually("a denial", HANG_TIMEOUT.get(), || async {
        locks.holder("leader").await.err().ok_or("the Role still applies")
    });
    assert_rejected(Err::<(), _>(denied.await), ErrorKind::Unavailable, "allows `get` on `leases`");
    let result = time::timeout(Duration::from_millis(500), locks.lead("leader", |_| async {})).await;
    assert!(result.is_err(), "the standby has left the election: {result:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotated_token_is_used() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = KubeLocker::connect(namespace.url_with(&namespace.account(&["get"])?)?, long_ttl()).await?;
    assert_rejected(locks.try_lock("leader").await, ErrorKind::Auth, "allows `create`");
    namespace.url_with(&namespace.account(&["get", "create", "update"])?)?;
    Ok(locks.lock("leader").await?.release().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_errors_explain_the_cause() -> Result<()> {
    let namespace = Namespace::create().await?;
    let kube = namespace.kube;
    let name = &namespace.name;
    let other_ca: PathBuf = namespace.file("other.crt", &CLIENT_CERTIFICATE.0)?;
    let server = format!("{}/{name}", kube.address());
    for (url, kind, expected) in [
        (kube.url_in("missing"), ErrorKind::InvalidInput, "the namespace \"missing\" does not exist"),
        (namespace.url_with("wrong-secret")?, ErrorKind::Auth, "missing, wrong or expired"),
        (kube.anonymous_url_in(name), ErrorKind::Auth, "no credentials were sent"),
        (format!("kube:https://{server}?ca={}", other_ca.display()), ErrorKind::Auth, "not trusted"),
        (format!("kube:https://{server}?ca=/no/such/file"), ErrorKind::InvalidInput, "/no/such/file"),
        (
            format!("kube:http://{}/wrong/path/{name}", kube.proxy_address()),
            ErrorKind::Unexpected,
            "check the URL",
        ),
    ] {
        for is_inspect_only in [false, true] {
            let options = long_ttl().with_inspect_only(is_inspect_only);
            assert_rejected(KubeLocker::connect(&url, options).await, kind, expected);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_way_to_connect_shares_the_same_locks() -> Result<()> {
    // A kubeconfig is tested in a child process, whose environment this test controls.
    const CHILD_URL: &str = "LOCK_KUBE_TEST_CHILD_URL";
    if let Ok(url) = env::var(CHILD_URL) {
        let locks = KubeLocker::connect(url, long_ttl()).await?;
        eprintln!("token {}", locks.holder("leader").await?.context("the lock is free")?.fencing_token);
        return Ok(());
    }
    let namespace = Namespace::create().await?;
    let kube = namespace.kube;
    let name = &namespace.name;
    let guard = namespace.locker(long_ttl()).await?.lock("leader").await?;
    let cert = namespace.file("crt", &CLIENT_CERTIFICATE.0)?;
    let key = namespace.file("key", &CLIENT_CERTIFICATE.1)?;
    for url in [
        format!("{}&cert={}&key={}", kube.anonymous_url_in(name), cert.display(), key.display()),
        format!("kube:http://{}/{name}", kube.proxy_address()),
    ] {
        assert!(
            KubeLocker::connect(&url, long_ttl()).await?.try_lock("leader").await.optional()?.is_none(),
            "{url}"
        );
    }

    let with_certificate = json!({
        "current-context": "test",
        "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "test", "namespace": name } }],
        "clusters": [{ "name": "test", "cluster":
            { "server": format!("https://{}", kube.address()), "certificate-authority": kube.ca_file() } }],
        "users": [{ "name": "test", "user": { "client-certificate": cert, "client-key": key, "username": "admin" } }],
    });
    // An AKS administrator has both. The server prefers the certificate.
    let mut with_both = with_certificate.clone();
    with_both["users"][0]["user"] =
        json!({ "client-certificate": cert, "client-key": key, "token": "unused" });
    let version = "client.authentication.k8s.io/v1beta1";
    let status =
        json!({ "clientCertificateData": CLIENT_CERTIFICATE.0, "clientKeyData": CLIENT_CERTIFICATE.1 });
    let output = json!({ "apiVersion": version, "kind": "ExecCredential", "status": status }).to_string();
    let mut with_plugin = with_certificate.clone();
    with_plugin["users"][0]["user"] =
        json!({ "exec": { "apiVersion": version, "command": "/bin/echo", "args": [output] } });
    let kubectl: Executable = tools::find(&KUBECTL)?;
    let found = format!("token {}", guard.fencing_token());
    for (kubeconfig, url, expected) in [
        (kube.kubeconfig(), format!("kube:{name}"), found.as_str()),
        (namespace.file("kubeconfig", &with_certificate.to_string())?, "kube:".to_owned(), &found),
        (namespace.file("both", &with_both.to_string())?, "kube:".to_owned(), &found),
        (namespace.file("plugin", &with_plugin.to_string())?, "kube:".to_owned(), &found),
        (namespace.file("empty", "")?, "kube:".to_owned(), "kubectl has no current context"),
    ] {
        let mut child: Command = test_subprocess("access::every_way_to_connect_shares_the_same_locks");
        child.env_clear().envs(env::var(SCALE_VARIABLE).map(|scale| (SCALE_VARIABLE, scale)));
        child.env("PATH", kubectl.path.parent().context("a directory")?).env("KUBECONFIG", kubeconfig);
        let output = child.env("HOME", cert.parent().context("a directory")?).env(CHILD_URL, url).output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains(expected), "expected {expected:?} in {stderr:?}");
    }
    Ok(guard.release().await?)
}
