//! Digest passwords that change while a locker is running.

use std::future;

use lock_conformance::{DeniedRequest, assert_survives_rotations};
use lock_zk::{Credential, CredentialProvider};
use tokio::sync::watch;

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_leader_survives_rotations() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let proxy = Proxy::start(zookeeper.address())?;
    let target = Target::new(&proxy.address().to_string())?;
    let rotate = async |number| Credential::new(format!("secret{number}")).with_username("ann");
    let connect = async |provider, options| {
        let target = target.clone().with_credential_provider(provider);
        (*ZkLocker::connect(target, options).await.unwrap()).clone()
    };
    let replace_user = async || {
        let ben = operator(&zookeeper).await.unwrap();
        ben.auth("digest", b"ben:secret").await.unwrap();
        ben.create("/ben", &[], &CreateMode::Persistent.with_acls(Acls::creator_all())).await.unwrap();
        let (only_ben, _) = ben.get_acl("/ben").await.unwrap();
        ben.auth("digest", b"ann:secret0").await.unwrap();
        for path in ["/lock", "/lock/rotation"] {
            ben.set_acl(path, &only_ben, None).await.unwrap();
        }
        Credential::new("secret").with_username("ben")
    };
    assert_survives_rotations(rotate, replace_user, DeniedRequest::Fails, connect, || proxy.reset_all())
        .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_password_only_has_access_to_new_nodes() -> Result<()> {
    log::capture();
    let zookeeper = ZooKeeper::start()?;
    let proxy = Proxy::start(zookeeper.address())?;
    let address = proxy.address().to_string();
    let connect = |target: Target| ZkLocker::connect(target, Options::default().with_ttl(LONG_TTL));
    let with_password = |password| Target::new(&address).unwrap().with_digest("ann", password);
    let (password, current) = watch::channel("old secret");
    let provider = CredentialProvider::new(move || future::ready(anyhow::Ok(*current.borrow())));
    let no_user = Target::new(&address)?.with_credential_provider(provider.clone());
    assert_rejected(connect(no_user).await, ErrorKind::InvalidInput, "requires a username");

    let running = connect(with_password("").with_credential_provider(provider)).await?;
    let before = running.lock("before").await?;
    for (next, warning) in [("", "password is empty"), ("new secret", "different identity")] {
        password.send(next)?;
        eventually(warning, HANG_TIMEOUT.get(), || async {
            proxy.reset_all();
            assert_verified(&before).await;
            ensure!(log::warnings_containing(&address).concat().contains(warning), "not logged");
            Ok(())
        })
        .await;
    }
    let _after = lock(&running, "after").await;
    for (password, key) in [("new secret", "before"), ("", "after")] {
        let denied = connect(with_password(password)).await?.try_lock(key).await.optional();
        assert_rejected(denied, ErrorKind::Auth, "ACLs must be updated");
    }
    for password in ["old secret", "new secret"] {
        ensure!(connect(with_password(password)).await?.try_lock("after").await.optional()?.is_none());
    }
    ensure!(log::warnings_containing("secret").is_empty());
    Ok(before.release().await?)
}
