//! Several processes increment a counter, and never check whether they still hold their lock.

use std::{
    env,
    process::{Child, Stdio},
};

use lock_conformance::{HANG_TIMEOUT, eventually, test_subprocess};
use lock_mysql::{FENCE_SQL, mysql_async::TxOpts};
use rustix::process::Signal;
use test_cluster::process::signal;

use crate::common::*;

const TEST: &str = "fence::a_counter_only_loses_updates_without_the_fence";
const SHORT_TTL: Scaled = Scaled::from_secs(1);

/// A worker gets the URL in one of these variables.
const FENCED: &str = "LOCK_TEST_FENCED_WORKER";
const UNFENCED: &str = "LOCK_TEST_UNFENCED_WORKER";

const LOST_UPDATES: &str = "SELECT commits - value FROM counter";

#[tokio::test]
async fn a_counter_only_loses_updates_without_the_fence() -> Result<()> {
    if let Ok(url) = env::var(FENCED).or_else(|_| env::var(UNFENCED)) {
        // The limit stops a worker whose test was killed.
        for _ in 0..300 {
            let _ = work(&url).await;
            time::sleep(Duration::from_millis(100)).await; // why: paces the attempts while the server is down
        }
        return Ok(());
    }
    let server = Mysql::start()?;
    server.sql(
        "CREATE TABLE counter AS SELECT 0 AS value, 0 AS commits; CREATE TABLE rejected (token BIGINT)",
    )?;
    inject_faults(&server, FENCED, "SELECT COUNT(*) > 1 FROM rejected").await?;
    assert_eq!(server.sql(LOST_UPDATES)?, "0");
    inject_faults(&server, UNFENCED, LOST_UPDATES).await
}

#[tokio::test]
async fn mariadb_rejects_a_fence_outside_a_transaction() -> Result<()> {
    let server = Mysql::start()?;
    let mut conn = client(&create_account(&server, "app")?).await?;
    for begin in ["BEGIN", "SET autocommit = 0"] {
        let outside = conn.exec_drop(FENCE_SQL, (KEY, 1)).await;
        let is_rejected = outside.is_err_and(|error| error.to_string().contains("needs a transaction"));
        assert_eq!(is_rejected, server.sql("SELECT VERSION()")?.contains("MariaDB"));
        conn.query_drop(begin).await?;
        conn.exec_drop(FENCE_SQL, (KEY, 1)).await?;
        conn.query_drop("COMMIT").await?;
    }
    Ok(())
}

async fn work(url: &str) -> Result<()> {
    let locks =
        MysqlLocker::connect(url, Options::default().with_ttl(SHORT_TTL.get()).with_name("worker")).await?;
    let mut conn = client(url).await?;
    let pause = || time::sleep(Duration::from_millis(15)); // why: lets a fault hit the worker here
    loop {
        let guard = locks.lock(KEY).await?;
        let token = guard.fencing_token().get();
        pause().await;
        let mut transaction = conn.start_transaction(TxOpts::default()).await?;
        if env::var_os(FENCED).is_some()
            && let Err(error) = transaction.exec_drop(FENCE_SQL, (KEY, token)).await
        {
            ensure!(["22003", "stale fencing token"].iter().all(|part| error.to_string().contains(part)));
            transaction.rollback().await?;
            conn.exec_drop("INSERT INTO rejected VALUES (?)", (token,)).await?;
            continue;
        }
        let value: Option<u64> = transaction.query_first("SELECT value FROM counter").await?;
        pause().await;
        transaction.exec_drop("UPDATE counter SET value = ? + 1, commits = commits + 1", (value,)).await?;
        transaction.commit().await?;
    }
}

struct Worker(Child);

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

/// Injects every kind of fault, and then stalls holders until `evidence` no longer returns 0.
async fn inject_faults(server: &Mysql, variable: &str, evidence: &str) -> Result<()> {
    let (proxy, observer) = (Proxy::start(server.address())?, connect(&server.url()).await?);
    let spawn =
        |_| test_subprocess(TEST).env(variable, url(proxy.port())).stdout(Stdio::null()).spawn().map(Worker);
    let _workers = (0..5).map(spawn).collect::<Result<Vec<_>, _>>()?;
    for round in 0..60 {
        let progress =
            format!("SELECT commits > {} + 5 FROM counter", server.sql("SELECT commits FROM counter")?);
        becomes("more commits", "1".to_owned(), || server.sql(&progress)).await;
        if round > 5 && server.sql(evidence)? != "0" {
            return Ok(());
        }
        let holder = eventually("a holder", HANG_TIMEOUT.get(), || async {
            observer.holder(KEY).await?.and_then(|holder| holder.identity).context("the key is free")
        });
        let pid = holder.await.pid;
        match round {
            0 => signal(pid, Signal::KILL)?,
            1 => proxy.reset_all(),
            2 => proxy.drop_next_reply(),
            3 => server.restart()?,
            _ => {
                signal(pid, Signal::STOP)?;
                time::sleep(SHORT_TTL.get() * 3 / 2).await; // why: outlasts the lease
                signal(pid, Signal::CONT)?;
            }
        }
    }
    anyhow::bail!("no stall had an effect on `{evidence}`")
}
