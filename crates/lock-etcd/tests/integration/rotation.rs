//! Passwords and certificates that change while a locker is running.

use std::fs;

use lock_etcd::{Credential, CredentialProvider};

use crate::{
    common::*,
    errors::{add_app_user, assert_connect_fails},
};

/// A password change deletes the user's simple tokens, whereas it makes the revision in every JWT outdated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leader_survives_password_rotations() -> Result<()> {
    let key = tempfile::NamedTempFile::new()?;
    fs::write(&key, "a key for tests, which is long enough for HS256")?;
    let jwt = format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl=600s", key.path().display());
    let servers = [start(Etcd::builder())?, start(Etcd::builder().flag(jwt))?];
    try_join_all(servers.iter().map(async |etcd| {
        let proxy = Proxy::start(etcd.address())?;
        let target = Target::new([proxy.address().to_string()])?.with_user("app", "unused");
        lock_conformance::assert_survives_rotations(
            async |number| set_password(etcd, &format!("secret{number}")),
            async || {
                etcd.call("/v3/auth/user/add", r#"{"name": "next", "password": "secret"}"#).unwrap();
                etcd.call("/v3/auth/user/grant", r#"{"user": "next", "role": "locks"}"#).unwrap();
                etcd.call("/v3/auth/user/revoke", r#"{"name": "app", "role": "locks"}"#).unwrap();
                Credential::new("secret").with_username("next")
            },
            lock_conformance::DeniedRequest::IsRetried,
            async |provider, options| {
                let target = target.clone().with_credential_provider(provider);
                (*EtcdLocker::connect(target, options).await.expect("the password is valid")).clone()
            },
            || proxy.reset_all(),
        )
        .await;
        anyhow::Ok(())
    }))
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_and_waiters_survive_auth_enable() -> Result<()> {
    log::capture();
    let etcd = start(Etcd::builder())?;
    etcd.call("/v3/auth/disable", "{}")?;
    let target = Target::new([etcd.url()])?.with_user("app", "secret");
    let locks = EtcdLocker::connect(target, generous_timeouts()).await?;
    ensure!(
        log::warnings_containing(&etcd.address().to_string()).concat().contains("doesn't use authentication")
    );
    let guard = locks.lock("a").await?;
    let early = waiter(&locks, "a", 1).await;
    lock_etcd::etcd_client::Client::connect([etcd.url()], None).await?.auth_enable().await?;
    guard.verify().await?;
    let other = locks.try_lock("b").await?;
    let late = waiter(&locks, "b", 1).await;
    for (guard, waiting) in [(guard, early), (other, late)] {
        guard.release().await?;
        served(waiting).await.release().await?;
    }
    Ok(())
}

fn start(builder: EtcdBuilder) -> Result<Etcd> {
    add_app_user(builder.password("secret").flag("--bcrypt-cost=4").start()?)
}

fn set_password(etcd: &Etcd, password: &str) -> Credential {
    let request = format!(r#"{{"name": "app", "password": "{password}"}}"#);
    etcd.call("/v3/auth/user/changepw", &request).expect("the user exists");
    Credential::new(password)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_recover_when_the_provider_catches_up() -> Result<()> {
    let etcd = start(Etcd::builder())?;
    let proxy = Proxy::start(etcd.address())?;
    let (credential, current) = tokio::sync::watch::channel(Credential::new("secret"));
    let target = || {
        let current = current.clone();
        let provider =
            CredentialProvider::new(move || std::future::ready(anyhow::Ok(current.borrow().clone())));
        Target::new([proxy.address().to_string()]).map(|target| target.with_credential_provider(provider))
    };
    assert_connect_fails(target()?, ErrorKind::InvalidInput, "requires a username").await;
    credential.send_modify(|credential| *credential = credential.clone().with_username("app"));
    let locks = EtcdLocker::connect(target()?.with_user("unused", ""), generous_timeouts()).await?;
    let permits = locks.permits("gpu", 1);
    let held = (locks.lock("a").await?, permits.acquire().await?);
    let waiting = waiter(&locks, "a", 1).await;
    let rotate = async {
        let new = set_password(&etcd, "new secret").with_username("app");
        for _ in 0..2 {
            until("the rejection", || async {
                let error = locks.try_lock("b").await.optional().expect_err("the password is outdated");
                assert!(error.is_transient(), "{error:?}");
                ensure!(error.kind() == ErrorKind::Auth, error);
                Ok(())
            })
            .await;
            proxy.reset_all();
        }
        credential.send_replace(new);
        drop(held);
    };
    let (permit, ()) = soon("the permit", async { tokio::join!(permits.acquire(), rotate) }).await;
    permit?.release().await?;
    Ok(served(waiting).await.release().await?)
}

#[cfg(feature = "tls")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_survives_a_rotation_of_all_certificates() -> Result<()> {
    log::capture();
    let files = tempfile::tempdir()?;
    let [cert, key, client_key] =
        ["cert.pem", "key.pem", "client key.pem"].map(|name| files.path().join(name).display().to_string());
    // One self-signed certificate identifies both sides, and is their only CA.
    let issue = || {
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        let pem = issued.signing_key.serialize_pem();
        fs::write(&cert, issued.cert.pem())?;
        fs::write(&client_key, format!("\u{feff}{}", pem.replace('\n', "\r\n")))?;
        anyhow::Ok(fs::write(&key, pem)?)
    };
    issue()?;
    let etcd = Etcd::builder().tls(&cert, &key).flag("--client-cert-auth");
    let etcd = etcd.flag(format!("--trusted-ca-file={cert}")).start()?;
    let proxy = Proxy::start(etcd.address())?;
    let url = format!("https://{}", proxy.address());
    assert_connect_fails(Target::new([&url])?, ErrorKind::Unavailable, "ca=FILE").await;
    assert_connect_fails(Target::new([format!("{url}?ca={cert}")])?, ErrorKind::Unavailable, "TLS").await;
    assert_connect_fails(
        Target::new([format!("{url}?ca={key}")])?,
        ErrorKind::InvalidInput,
        "no certificate",
    )
    .await;
    let target = Target::new([format!("{url}?cacert={cert}&cert={cert}&key={client_key}")])?;
    let locks = EtcdLocker::connect(target.clone(), long_ttl()).await?;
    let idle = EtcdLocker::connect(target.clone(), long_ttl()).await?;
    let guard = locks.lock("a").await?;
    let waiting = waiter(&locks, "a", 1).await;

    fs::write(&client_key, rcgen::KeyPair::generate()?.serialize_pem())?;
    assert_connect_fails(target, ErrorKind::InvalidInput, "matching").await;
    becomes("a warning", true, || {
        proxy.reset_all();
        Ok(!log::warnings_containing(&cert).is_empty())
    })
    .await;
    assert_usable(&locks, "b").await;

    issue()?;
    etcd.restart()?;
    assert_usable(&locks, "b").await;
    ensure!(
        idle.try_lock("c").await.optional()?.is_some(),
        "the first request must switch to the new certificates"
    );
    guard.release().await?;
    Ok(served(waiting).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_slow_provider_is_not_reported_as_a_slow_server() -> Result<()> {
    let etcd = start(Etcd::builder())?;
    let target = Target::new([etcd.url()])?.with_user("app", "");
    let timeout = test_cluster::scaled(Duration::from_secs(2));
    let (password, current) = tokio::sync::watch::channel(("secret", Duration::ZERO));
    let provider = CredentialProvider::new(move || {
        let (password, delay) = *current.borrow();
        std::thread::sleep(delay); // why: models a slow secrets manager
        std::future::ready(anyhow::Ok(password))
    });
    let target = target.with_credential_provider(provider.with_timeout(Duration::MAX));
    let locks = EtcdLocker::connect(target, long_ttl().with_request_timeout(timeout)).await?;
    password.send(("new", 2 * timeout))?;
    set_password(&etcd, "new");
    drop(locks.try_lock("a").await?);
    Ok(())
}
