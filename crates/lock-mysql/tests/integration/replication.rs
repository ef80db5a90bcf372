//! A primary and its semi-synchronous replica.

use lock_mysql::{
    FENCE_SQL,
    lock_core::{Evict, inspect::Identity},
};

use crate::common::*;

const CHECKSUM: &str = "CHECKSUM TABLE lock_lease, lock_fence";

/// These are the runbook's steps. The old primary keeps its connections, and would accept the writes of `root`.
#[tokio::test]
async fn a_switchover_loses_no_lock() -> Result<()> {
    let [old, new] = Mysql::semi_synchronous()?;
    create_account(&old, "app")?;
    let proxy = Proxy::start(old.address())?;
    let (mut guards, mut idle) = (Vec::new(), Vec::new());
    for user in ["app", "root"] {
        let url = url(proxy.port()).replace("root", user);
        guards.push(take(&connect_with_ttl(&url, TTL.get()).await?, user).await?);
        idle.push(connect(&url).await?);
    }
    let waiter = wait(&*connect(&url(proxy.port())).await?, "root");
    let mut application = client(&old.url()).await?;
    application.query_drop("SET autocommit = 0").await?;
    application.exec_drop(FENCE_SQL, ("app", guards[0].fencing_token().get())).await?;
    application.query_drop("COMMIT").await?;
    assert_held_for(&guards, TTL.get() / 2).await;

    old.sql("SET GLOBAL read_only = ON")?;
    let checksum = old.sql(CHECKSUM)?;
    becomes("the replica's data", checksum.clone(), || new.sql(CHECKSUM)).await;
    new.sql("STOP REPLICA; RESET REPLICA ALL; SET GLOBAL read_only = OFF")?;
    proxy.retarget(new.address());

    assert_rejected(connect(&old.url()).await, ErrorKind::Unavailable, "read-only");
    let newcomer = connect(&new.url()).await?;
    new.end_recovery_pause()?;
    let _guard = take(&newcomer, KEY).await?;
    for locks in &idle {
        ensure!(locks.try_lock(KEY).await.optional()?.is_none(), "the old primary granted the key");
    }
    assert_held_for(&guards, TTL.get()).await;
    ensure!(!waiter.is_finished());
    drop(guards);
    served(waiter).await.release().await?;
    assert_eq!(old.sql(CHECKSUM)?, checksum, "a client wrote to the old primary");
    Ok(())
}

#[tokio::test]
async fn clients_do_not_fill_the_server_while_the_replica_is_stalled() -> Result<()> {
    let [primary, replica] = Mysql::semi_synchronous()?;
    let other_account = create_account(&primary, "app")?;
    let locks = connect_with_ttl(&primary.url(), TTL.get() / 2).await?;
    let _guards = hold_many(&locks, 300).await?;
    replica.pause()?;
    let end = time::Instant::now() + 2 * TTL.get();
    while time::Instant::now() < end {
        let attempts =
            join_all((0..20).map(async |_| take(&locks, &rand::random::<u64>().to_string()).await));
        ensure!(attempts.await.iter().all(Result::is_err), "a grant must wait for the replica");
    }
    let stuck = primary
        .sql("SELECT COUNT(*) - 1 FROM information_schema.processlist WHERE info LIKE '%lock_lease%'")?;
    ensure!((1..=4).contains(&stuck.parse::<u32>()?), "{stuck} statements are stuck");
    // The other account can't see those statements.
    for url in [primary.url(), other_account] {
        assert_rejected(connect_with_ttl(&url, TTL.get()).await, ErrorKind::Unavailable, "are stuck");
    }
    replica.resume()?;
    Ok(served(wait(&locks, "after")).await.release().await?)
}

/// Operators and tools such as pt-kill kill statements that are stuck. On MariaDB, that completes their commits.
#[tokio::test]
async fn a_write_that_is_killed_before_the_replica_has_it_fails() -> Result<()> {
    let [primary, replica] = Mysql::semi_synchronous()?;
    let locks = connect_with_ttl(&primary.url(), 4 * TTL.get()).await?;
    let _guard = take(&connect(&primary.url()).await?, KEY).await?;
    let holder = locks.holder(KEY).await?.context("the key should be held")?;
    replica.pause()?;
    let mut operator = client(&primary.url()).await?;
    let kill = async {
        loop {
            let stuck = "SELECT id FROM information_schema.processlist WHERE state LIKE '%semi-sync ACK%'";
            for id in operator.query::<u64, _>(stuck).await? {
                let _ = operator.query_drop(format!("KILL QUERY {id}")).await;
            }
            // why: this is the polling interval, and the loop runs until both writes have failed.
            time::sleep(Duration::from_millis(100)).await;
        }
    };
    let write = async {
        ensure!(
            locks.evict(&holder, Evict::AtOnce, Identity::here("operator")).await.is_err(),
            "the eviction was confirmed"
        );
        ensure!(locks.try_lock("other").await.optional().is_err(), "the grant was confirmed");
        Ok(())
    };
    tokio::select! {
        result = kill => result,
        result = write => result,
    }
}
