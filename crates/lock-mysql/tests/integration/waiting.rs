//! Waiters that poll: their order, their share of a semaphore, and what a handoff costs.

use crate::common::*;

const WAITERS: &str = "SELECT SUM(LENGTH(RTRIM(queue)) DIV 12) FROM lock_lease WHERE name <> '%server'";

#[tokio::test]
async fn crashed_waiters_do_not_reorder_the_others() -> Result<()> {
    let server = Mysql::start()?;
    let guard = take(&connect(&server.url()).await?, KEY).await?;
    server.sql("UPDATE lock_lease SET queue = REPEAT('z', 4 * 12)")?;
    let mut waiters = Vec::new();
    for count in 5..11 {
        waiters.push(wait(&*connect(&server.url()).await?, KEY));
        becomes("the number of waiters", count.to_string(), || server.sql(WAITERS)).await;
    }
    guard.release().await?;
    for waiter in waiters {
        served(waiter).await.release().await?;
    }
    Ok(())
}

/// If it joined all queues together, every free permit would be reserved for it while other waiters need them.
#[tokio::test]
async fn a_waiter_joins_the_queues_of_a_semaphore_gradually() -> Result<()> {
    let server = Mysql::start()?;
    let permits = connect(&server.url()).await?.permits(KEY, 32);
    let mut held = Vec::new();
    while let Some(permit) = permits.try_acquire().await.optional()? {
        held.push(permit);
    }
    server.sql(
        "CREATE TABLE joins (second BIGINT);
         CREATE TRIGGER records AFTER UPDATE ON lock_lease FOR EACH ROW
           INSERT INTO joins SELECT UNIX_TIMESTAMP() FROM DUAL WHERE NEW.queue <> OLD.queue",
    )?;
    let permits = connect(&server.url()).await?.permits(KEY, 32);
    let _waiter = tokio::spawn(async move { permits.acquire().await });
    becomes("the number of queues that it has joined", "32".to_owned(), || server.sql(WAITERS)).await;
    assert_eq!(server.sql("SELECT COUNT(DISTINCT second) > 2 FROM joins")?, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_handoff_within_a_locker_is_one_write() -> Result<()> {
    let server = Mysql::start()?;
    let locks = connect(&server.url()).await?;
    let writes = || anyhow::Ok(server.status("Com_insert")? + server.status("Com_update")?);
    let mut guard = take(&locks, KEY).await?;
    // A release that meets a poll of the waiter can take the usual path.
    for _ in 0..20 {
        let waiter = wait(&locks, KEY);
        becomes("the number of waiters", "1".to_owned(), || server.sql(WAITERS)).await;
        let before = writes()?;
        guard.release().await?;
        guard = served(waiter).await;
        if writes()? == before + 1 {
            return Ok(());
        }
    }
    anyhow::bail!("every handoff took several writes")
}
