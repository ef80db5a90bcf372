//! Listing and evicting holders.

use lock_postgres::{
    Evict,
    inspect::{Identity, LockHolder},
};

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inspect_only_locker_writes_nothing_and_accepts_shortened_keys() -> Result<()> {
    let postgres = Postgres::start()?;
    let admin = client(&postgres).await?;
    let inspect_only = long_ttl().with_name("monitor").with_inspect_only(true);
    assert_rejected(
        connect(&postgres, inspect_only.clone()).await,
        ErrorKind::InvalidInput,
        "has no lock table",
    );
    ensure!(admin.query_one("SELECT to_regclass('lock_lease') IS NULL", &[]).await?.get::<_, bool>(0));

    let locks = connect(&postgres, long_ttl()).await?;
    let long = locks.lock(&format!("50%/{}", "é".repeat(1000))).await?;
    let _others: [LockGuard; 2] = [locks.lock("5").await?, locks.lock("51").await?];
    let role = "CREATE ROLE viewer LOGIN; ALTER ROLE viewer SET default_transaction_read_only = on; \
                      GRANT SELECT ON lock_lease TO viewer; REVOKE SELECT ON pg_locks FROM PUBLIC";
    admin.batch_execute(role).await?;
    let viewer = PostgresLocker::connect(url_for_user(&postgres, "viewer"), inspect_only.clone()).await?;
    let listed: Vec<LockHolder> = viewer.holders_with_prefix("50", None).await?.holders;
    let [listed] = &listed[..] else { panic!("one key has this prefix: {listed:?}") };
    let key = listed.key.as_str();
    let holder: LockHolder = viewer.holder(key).await?.context("it was listed")?;
    assert_eq!(holder.fencing_token, long.fencing_token());

    let operator = connect(&postgres, inspect_only).await?;
    ensure!(operator.evict(&holder, Evict::AtOnce, Identity::here("ann")).await?, "the key was held");
    assert_rejected(long.verify().await, ErrorKind::Lost, "");
    ensure!(viewer.last_eviction(key).await?.is_some(), "it was evicted");

    let lookalike = locks.lock(key).await?;
    assert_eq!(
        viewer.holder(key).await?.context("the key is held")?.fencing_token,
        lookalike.fencing_token()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_lock_keeps_its_token_while_a_transaction_blocks_it() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    let user = client(&postgres).await?;
    let guard = locks.lock(KEY).await?;
    user.batch_execute(&format!("BEGIN; SELECT lock_fence('{KEY}', {})", token(&guard))).await?;
    let mut holder: LockHolder = locks.holder(KEY).await?.context("the key is held")?;
    for (mode, is_fenced) in [(Evict::ToldFirst, false), (Evict::ToldFirst, false), (Evict::AtOnce, true)] {
        ensure!(locks.evict(&holder, mode, Identity::here("ann")).await?, "it was locked");
        holder = locks.holder(KEY).await?.context("it is still locked")?;
        assert_eq!(
            (holder.fencing_token, holder.is_evicted, holder.is_fenced),
            (guard.fencing_token(), true, is_fenced)
        );
    }
    assert_eq!(locks.holders(None).await?.holders, [holder]);
    user.batch_execute("COMMIT").await?;
    assert_eq!(locks.holder(KEY).await?, None);
    Ok(())
}

/// After an eviction, a delayed duplicate of the holder's acquire can get the key again, with a new token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guard_is_lost_if_its_owner_is_granted_a_new_token() -> Result<()> {
    let postgres = Postgres::start()?;
    let verifier = connect(&postgres, long_ttl()).await?;
    let renewer = connect(&postgres, long_ttl().with_renew_every(Duration::from_millis(100))).await?;
    let verified = [verifier.lock("a").await?, verifier.lock_shared("b").await?];
    let renewed = [renewer.lock("c").await?, renewer.lock_shared("d").await?];
    for name in ["a", "b", "c", "d"] {
        postgres.sql(&format!("UPDATE lock_lease SET token = token + 1 WHERE name = 'lock:{name}'"))?;
    }
    for guard in verified {
        assert_rejected(guard.verify().await, ErrorKind::Lost, "the lock was lost");
    }
    for guard in renewed {
        soon("the loss", guard.lost()).await;
    }
    Ok(())
}
