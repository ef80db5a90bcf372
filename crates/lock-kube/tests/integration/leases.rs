//! What happens to Leases that operators and other programs also read and write.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use lock_conformance::{assert_rejected, becomes, do_run};
use lock_kube::{ErrorKind, FencingToken, Key, KubeLocker, KubeRegister, OptionalExt, inspect::Identity};
use lock_register::{Register, State};
use serde_json::{Value, json};
use test_cluster::{Behaviour, Direction, Proxy};

use crate::common::{Namespace, long_ttl};

#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_does_not_recreate_a_deleted_lease() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(long_ttl()).await?;
    let _guard = locks.lock("leader").await?;
    let register: &Arc<KubeRegister> = locks.backend().store().register();
    let (state, version) = register.read(&Key::new("leader")?).await?.context("the lock is held")?;
    namespace.kube.call("DELETE", &namespace.leases("/leader"), "")?;
    assert_eq!(register.write(&state, Some(&version)).await?, None);
    assert_eq!(namespace.lease("leader")?, None);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fields_of_other_programs_survive() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(long_ttl()).await?;
    let metadata = json!({ "name": "leader", "labels": { "team": "billing" } });
    namespace.post(&namespace.leases(""), &json!({ "metadata": metadata }))?;
    let guard = locks.lock("leader").await?;
    namespace.patch("leader", &json!({ "metadata": { "annotations": { "note": "ask ann" } } }))?;
    let standby = namespace.locker(long_ttl()).await?;
    assert!(standby.try_lock("leader").await.optional()?.is_none());
    guard.release().await?;
    standby.lock_timeout("leader", Duration::ZERO).await.context("the key is free")?.release().await?;
    let lease: Value = namespace.lease("leader")?.context("a release keeps the Lease")?;
    assert_eq!(lease["spec"]["holderIdentity"], "");
    assert_eq!(lease["metadata"]["labels"], metadata["labels"]);
    assert_eq!(lease["metadata"]["annotations"]["note"], "ask ann");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_with_a_hashed_name_can_be_created_in_advance() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(long_ttl()).await?;
    namespace
        .post(&namespace.leases(""), &json!({ "metadata": { "name": locks.lease_name("deploy/prod")? } }))?;
    Ok(locks.lock("deploy/prod").await?.release().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn overwriting_the_holder_does_not_shorten_its_lease() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(long_ttl()).await?;
    let contender = namespace.locker(long_ttl()).await?;
    for (key, identity) in [("cleared", ""), ("replaced", "go-pod")] {
        let guard = locks.lock(key).await?;
        namespace
            .patch(key, &json!({ "spec": { "holderIdentity": identity, "leaseDurationSeconds": 1 } }))?;
        assert!(
            contender.lock_timeout(key, Duration::from_secs(2)).await.optional()?.is_none(),
            "{key} has two holders"
        );
        // Another program may have used the key in the meantime.
        assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Lost);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_or_replaced_lease_stays_locked_for_a_client_that_has_seen_its_holder() -> Result<()> {
    let namespace = Namespace::create().await?;
    let (locks, standby) = (namespace.locker(long_ttl()).await?, namespace.locker(long_ttl()).await?);
    for key in ["deleted", "blank", "older"] {
        locks.lock(key).await?.release().await?;
        let older: Value = namespace.lease(key)?.context("a release keeps the Lease")?;
        let guard = locks.lock(key).await?;
        assert!(standby.try_lock(key).await.optional()?.is_none());
        let annotations: &Value =
            if key == "older" { &older["metadata"]["annotations"] } else { &Value::Null };
        let manifest = json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": { "name": key, "namespace": namespace.name, "annotations": annotations },
        });
        let file = namespace.file("lease.json", &manifest.to_string())?;
        let verb: &str = if key == "deleted" { "delete" } else { "replace" };
        namespace.kube.kubectl(&[verb, "-f", &file.to_string_lossy()])?;
        assert!(
            standby.lock_timeout(key, Duration::ZERO).await.optional()?.is_none(),
            "{key} has two holders"
        );
        let token = guard.fencing_token();
        assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Lost);
        let next = standby.lock_timeout(key, Duration::ZERO).await.context("the holder has stopped")?;
        assert!(next.fencing_token() > token);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_continue_from_a_lease_that_was_restored_from_another_cluster() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(long_ttl()).await?;
    let mut state = State::free(Key::new("leader")?);
    state.token = Some(FencingToken::new(900_000_000));
    locks.backend().store().register().write(&state, None).await?;
    let crashed = json!({ "spec": { "holderIdentity": "go-pod", "leaseDurationSeconds": 1 } });
    for (expected, patch) in [(900_000_001, long_ago()), (900_000_002, long_ago()), (900_000_003, crashed)] {
        namespace.patch("leader", &patch)?;
        assert_eq!(locks.sweep().await?, 0);
        let guard = namespace.locker(long_ttl()).await?.lock("leader").await?;
        assert_eq!(guard.fencing_token().get(), expected);
        guard.release().await?;
    }
    do_run(&locks, "leader", "1").await;
    namespace.kube.call("DELETE", &namespace.leases("/leader"), "")?;
    assert_eq!(locks.lock("leader").await?.fencing_token().get(), 900_000_005);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn annotating_a_lease_does_not_renew_it() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(long_ttl()).await?;
    let mut state = State::free(Key::new("leader")?);
    (state.holder, state.ttl) = (Some("dead".to_owned()), Duration::from_millis(100));
    locks.backend().store().register().write(&state, None).await?;
    assert!(locks.lock_timeout("leader", Duration::ZERO).await.optional()?.is_none());
    tokio::time::sleep(state.ttl).await; // why: the lease has to expire
    namespace.patch("leader", &json!({ "metadata": { "annotations": { "synced": "now" } } }))?;
    drop(locks.lock_timeout("leader", Duration::ZERO).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lease_of_a_cleared_holder_expires() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(long_ttl()).await?;
    let mut state = State::free(Key::new("leader")?);
    state.holder = Some("dead".to_owned());
    state.ttl = Duration::from_millis(100);
    locks.backend().store().register().write(&state, None).await?;
    namespace.patch("leader", &json!({ "spec": { "holderIdentity": "" } }))?;
    Ok(locks.try_lock("leader").await.context("the key stays locked")?.release().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_shows_the_holder() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(long_ttl()).await?;
    let guard = locks.lock("reports/daily").await?;
    let id: String = locks.holder("reports/daily").await?.context("the lock is held")?.id;
    let table: String = namespace.kube.kubectl(&["get", "lease", "--namespace", &namespace.name])?;
    let row: Vec<&str> = table.lines().nth(1).context("no Lease")?.split_whitespace().take(2).collect();
    assert_eq!(row, [locks.lease_name("reports/daily")?, format!("{}_{id}", Identity::here("").host)]);
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_from_another_program_is_reported() -> Result<()> {
    let namespace = Namespace::create().await?;
    let spec = json!({ "holderIdentity": "go-pod", "leaseDurationSeconds": 15 });
    namespace.post(&namespace.leases(""), &json!({ "metadata": { "name": "leader" }, "spec": spec }))?;
    let holder = namespace.locker(long_ttl()).await?.holder("leader").await?.context("the lock is held")?;
    assert_eq!(holder.identity.context("no identity")?.host, "go-pod");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_lease_is_never_free() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(long_ttl()).await?;
    locks.lock("original").await?.release().await?;
    let original: Value = namespace.lease("original")?.context("a release keeps the Lease")?;
    let state: &str = original["metadata"]["annotations"]["lock-kube/state"].as_str().context("no state")?;
    for (name, annotations, spec, expected) in [
        ("damaged", json!({ "lock-kube/state": "format 1\n" }), json!({}), "is missing or invalid"),
        ("newer", json!({ "lock-kube/state": "format 2\n" }), json!({}), "format \"2\""),
        ("copied", json!({ "lock-kube/state": state }), json!({}), "does not belong to this key"),
        ("endless", json!({}), json!({ "holderIdentity": "ann" }), "no leaseDurationSeconds"),
    ] {
        let lease = json!({ "metadata": { "name": name, "annotations": annotations }, "spec": spec });
        namespace.post(&namespace.leases(""), &lease)?;
        assert_rejected(locks.lock(name).await, ErrorKind::UnsafeConfig, expected);
        assert_rejected(locks.holder(name).await, ErrorKind::UnsafeConfig, &format!("the Lease {name:?}"));
    }

    // Listing only fails for a Lease that is known to be under the locker's prefix.
    locks.holders(None).await?;
    let newer = json!({ "lock-kube/state": "format 2\nkey original\n" });
    namespace.patch("original", &json!({ "metadata": { "annotations": newer } }))?;
    assert_rejected(locks.holders(None).await, ErrorKind::UnsafeConfig, "the Lease \"original\"");
    namespace.locker(long_ttl().with_prefix("other")).await?.holders(None).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn sweep_only_deletes_our_old_and_free_leases() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(long_ttl()).await?;
    let other = namespace.locker(long_ttl().with_prefix("other")).await?;
    namespace.post(&namespace.leases(""), &json!({ "metadata": { "name": "foreign" } }))?;
    for (locker, key) in [(&locks, "old"), (&locks, "recent"), (&locks, "foreign"), (&other, "old")] {
        locker.lock(key).await?.release().await?;
    }
    do_run(&locks, "job", "1").await;
    let guard = locks.lock("held").await?;
    let kept: [&str; 4] = ["held", "job", "foreign", &other.lease_name("old")?];
    for name in kept.into_iter().chain(["old"]) {
        namespace.patch(name, &long_ago())?;
    }

    let url: String = namespace.url_with(&namespace.account(&["list"])?)?;
    assert_rejected(
        KubeLocker::connect(url, long_ttl()).await?.sweep().await,
        ErrorKind::Auth,
        "allows `delete`",
    );
    assert_eq!(locks.sweep().await?, 1);
    assert_eq!(namespace.lease("old")?, None);
    for name in kept.into_iter().chain(["recent"]) {
        assert!(namespace.lease(name)?.is_some(), "{name} was deleted");
    }
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn sweep_spares_a_lease_that_is_acquired_after_it_was_listed() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(long_ttl()).await?;
    locks.lock("old").await?.release().await?;
    namespace.patch("old", &long_ago())?;

    let proxy = Proxy::start(namespace.kube.proxy_address())?;
    let sweeper =
        KubeLocker::connect(format!("kube:http://{}/{}", proxy.address(), namespace.name), long_ttl())
            .await?;
    proxy.set(Direction::ToClient, Behaviour::Stall);
    let received: u64 = proxy.bytes(Direction::ToClient);
    let (deleted, guard) = tokio::join!(sweeper.sweep(), async {
        becomes("the list to be sent", true, || Ok(proxy.bytes(Direction::ToClient) > received)).await;
        locks.lock("old").await.inspect(|_| proxy.set(Direction::ToClient, Behaviour::Pass))
    });
    assert_eq!(deleted?, 0);
    Ok(guard?.release().await?)
}

/// Returns a patch that makes a Lease old.
fn long_ago() -> Value {
    json!({ "spec": { "renewTime": "2020-01-01T00:00:00.000000Z" } })
}
