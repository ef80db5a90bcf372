//! Locks in the layout of Go's `concurrency.Mutex`.

use std::collections::HashSet;

use lock_etcd::{
    AnyLocker,
    etcd_client::{Client, GetOptions, PutOptions},
};

use crate::common::*;

/// Returns a plain client, and a locker whose secondary has a name and the prefix `own/locks`.
async fn clients(etcd: &Etcd, secondary: impl ToString) -> Result<(Client, AnyLocker)> {
    let options = long_ttl().with_prefix("own/locks").with_name("billing");
    let secondary = lock_etcd::secondary(secondary.to_string(), options).await?;
    let locks = connect(etcd.url(), long_ttl()).await?.also_locking(secondary);
    Ok((Client::connect([etcd.url()], None).await?, locks.into()))
}

#[tokio::test]
async fn secondary_queues_behind_a_mutex_and_leaves_nothing() -> Result<()> {
    let etcd = Etcd::start()?;
    let (mut go, locks) = clients(&etcd, etcd.url()).await?;
    let lease = go.lease_grant(600, None).await?.id();
    for name in ["orders/42", "/a:~é/", "own/lock"] {
        let queue = format!("{name}/");
        let entries = || Ok(etcd.keys(&queue)?.len());
        // etcd's lock service runs a `concurrency.Mutex`.
        let options = lock_etcd::etcd_client::LockOptions::new().with_lease(lease);
        let theirs = go.lock(name, Some(options)).await?;
        ensure!(locks.try_lock(name).await.optional()?.is_none());
        let cancelled = wait(&locks, name);
        becomes("entries", 2, entries).await;
        cancelled.abort();
        becomes("entries", 1, entries).await;

        let waiter = wait(&locks, name);
        becomes("entries", 2, entries).await;
        ensure!(!waiter.is_finished());
        go.unlock(theirs.key()).await?;
        let guard = served(waiter).await;
        guard.verify().await?;
        let ours = etcd.keys(&queue)?.remove(0);
        ensure!(go.get(&*ours, None).await?.kvs()[0].value().is_empty(), "the client's name was stored");
        etcd.delete(&ours)?;
        soon("the loss", guard.lost()).await;
    }
    ensure!(etcd.keys("own/locks//cluster")?.is_empty());
    Ok(())
}

#[tokio::test]
async fn secondary_rejects_names_that_contain_other_data() -> Result<()> {
    let etcd = Etcd::start()?;
    let (mut client, locks) = clients(&etcd, etcd.url()).await?;
    for name in ["own", "own/locks", "own/locks/a"] {
        assert_rejected(locks.lock(name).await, ErrorKind::InvalidInput, "overlaps the prefix");
    }
    client.put("users/ann", "data", None).await?;
    assert_rejected(locks.lock("users").await, ErrorKind::UnsafeConfig, "application data");
    becomes("keys", vec!["users/ann".to_owned()], || etcd.keys("users/")).await;
    let lease = client.lease_grant(600, None).await?.id();
    client.put(b"ids/\xff".to_vec(), "", Some(PutOptions::new().with_lease(lease))).await?;
    assert_rejected(locks.lock("ids").await, ErrorKind::UnsafeConfig, "not UTF-8");
    Ok(())
}

/// Nested queues can't order entries that have the same revision.
#[tokio::test]
async fn secondary_entries_are_not_batched() -> Result<()> {
    let etcd = Etcd::start()?;
    let proxy = Proxy::start(etcd.address())?;
    let (mut client, locks) = clients(&etcd, proxy.address()).await?;
    proxy.set(ToClient, Stall);
    let waiters: Vec<_> = (0..32).map(|index| wait(&locks, &format!("jobs/{index}"))).collect();
    becomes("entries", 32, || Ok(etcd.keys("jobs/")?.len())).await;
    let entries = client.get("jobs/", Some(GetOptions::new().with_prefix())).await?;
    let revisions: HashSet<_> = entries.kvs().iter().map(|entry| entry.create_revision()).collect();
    assert_eq!(revisions.len(), 32);
    // The responses are lost, so the cleanup has to find the entries.
    waiters.iter().for_each(Waiter::abort);
    proxy.reset_all();
    proxy.set(ToClient, Pass);
    becomes("entries", 0, || Ok(etcd.keys("jobs/")?.len())).await;
    Ok(())
}

#[tokio::test]
async fn secondary_needs_permission_for_its_name() -> Result<()> {
    use lock_etcd::etcd_client::{ConnectOptions, Permission};

    let etcd = crate::errors::add_app_user(Etcd::builder().password("secret").start()?)?;
    let target = Target::new([etcd.url()])?.with_user("app", "secret");
    let secondary = lock_etcd::secondary(target.clone(), generous_timeouts()).await?;
    let locks = EtcdLocker::connect(target, generous_timeouts()).await?.also_locking(secondary);
    assert_rejected(locks.lock("jobs").await, ErrorKind::Auth, "name of any secondary lock");
    let mut root =
        Client::connect([etcd.url()], Some(ConnectOptions::new().with_user("root", "secret"))).await?;
    root.role_grant_permission("locks", Permission::read_write("jobs/").with_prefix()).await?;
    Ok(locks.lock("jobs").await?.release().await?)
}
