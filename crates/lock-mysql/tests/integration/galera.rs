//! A Galera cluster whose clients write to both nodes.

use lock_mysql::{FENCE_SQL, mysql_async::TxOpts};

use crate::common::*;

async fn write(server: &Mysql, token: u64) -> Result<()> {
    let mut conn = client(&server.url()).await?;
    let mut transaction = conn.start_transaction(TxOpts::default()).await?;
    transaction.exec_drop(FENCE_SQL, (KEY, token)).await?;
    transaction.exec_drop("INSERT INTO ledger (token) VALUES (?)", (token,)).await?;
    Ok(transaction.commit().await?)
}

#[tokio::test]
async fn a_lagging_node_neither_loses_a_lock_nor_accepts_a_former_holder() -> Result<()> {
    let Some([ahead, behind]) = Mysql::galera()? else {
        eprintln!("skipped: this test needs MariaDB and Galera");
        return Ok(());
    };
    ahead.sql("CREATE TABLE gate (id SERIAL); CREATE TABLE ledger (id SERIAL, token BIGINT)")?;
    let (locks, lagging) = (connect(&ahead.url()).await?, connect(&behind.url()).await?);
    let former = take(&locks, KEY).await?;
    let old = former.fencing_token().get();
    write(&ahead, old).await?;
    former.release().await?;
    let ledger = || behind.sql("SET wsrep_sync_wait = 1; SELECT token FROM ledger ORDER BY token");
    assert_eq!(ledger()?, old.to_string());

    // A node applies commits in order, so it applies none while the first waits for this table.
    let mut gate = client(&behind.url()).await?;
    gate.query_drop("LOCK TABLES gate WRITE").await?;
    ahead.sql("INSERT INTO gate VALUES ()")?;
    let successor = take(&locks, KEY).await?;
    let new = successor.fencing_token().get();
    write(&ahead, new).await?;
    successor.detach("ticket", Duration::from_secs(3600)).await?;
    assert_eq!(behind.sql("SELECT token FROM ledger")?, old.to_string(), "the node should lag");

    let sent = behind.status("wsrep_replicated")?;
    let catch_up = async {
        becomes("the former holder's commit", true, || Ok(behind.status("wsrep_replicated")? > sent)).await;
        let updates = "SELECT COUNT(*) FROM information_schema.processlist WHERE info RLIKE 'lock_[l]ease'";
        becomes("the number of waiting requests", "1".to_owned(), || behind.sql(updates)).await;
        Ok(gate.query_drop("UNLOCK TABLES").await?)
    };
    let resume = async { anyhow::Ok(lagging.resume(KEY, "ticket").await?) };
    let (guard, stale, ()) = tokio::try_join!(resume, async { Ok(write(&behind, old).await) }, catch_up)?;
    assert_eq!(ledger()?, format!("{old}\n{new}"), "the former holder got {stale:?}");
    Ok(guard.release().await?)
}

#[tokio::test]
async fn a_node_that_restarts_causes_no_pause() -> Result<()> {
    let Some([first, second]) = Mysql::galera()? else {
        eprintln!("skipped: this test needs MariaDB and Galera");
        return Ok(());
    };
    // This is common on Galera, because the other nodes have each commit.
    second.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 2")?;
    let locks = connect(&second.url()).await?;
    let guard = take(&locks, KEY).await?;
    second.stop()?;
    second.restart()?;
    becomes("the node to join again", true, || Ok(second.sql("SELECT * FROM lock_fence").is_ok())).await;
    for locks in [&locks, &connect(&second.url()).await?, &connect(&first.url()).await?] {
        locks.lock_timeout("other", TTL.get()).await?.release().await?;
    }
    Ok(guard.release().await?)
}
