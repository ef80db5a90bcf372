//! Creates and checks the tables.

use lock_core::{Error, ErrorKind, Result, backend::check_format};

use crate::{
    client::{Client, connection::Response, pool::Priority},
    protocol::sql::SETUP_SQL,
};

pub(super) async fn prepare(client: &Client) -> Result<()> {
    if check(client).await? {
        return Ok(());
    }
    if client.pool.connector.is_inspect_only {
        let message = "the database has no table lock_lease, or this account isn't allowed to read it; check the URL \
                       and the account's permissions";
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    let words = SETUP_SQL.lines().flat_map(|line| line.split("--").next()).flat_map(str::split_whitespace);
    let sql = words.collect::<Vec<_>>().join(" ");
    match query(client, sql.clone()).await {
        Err(error) if error.kind() == ErrorKind::Auth => {
            let message = format!(
                "the account can neither use nor create the lock tables; ask an administrator to grant it SELECT, \
                 INSERT and UPDATE on both, and DELETE on lock_lease, after running this SQL: {sql}"
            );
            Err(Error::new(ErrorKind::Auth, message))
        }
        Err(error) => Err(error),
        Ok(_) => check(client).await.map(drop),
    }
}

/// Checks the tables that the account can see, and returns whether `lock_lease` is one of them.
async fn check(client: &Client) -> Result<bool> {
    let sql = "SELECT table_name, COALESCE(engine, ''), table_comment, \
        @@innodb_flush_log_at_trx_commit IN (0, 2) OR @@log_bin AND @@sync_binlog <> 1 \
        FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name IN ('lock_lease', 'lock_fence')";
    let tables: Vec<(String, String, String, bool)> = query(client, sql.to_owned()).await?.rows()?;
    for (name, engine, comment, _) in &tables {
        if engine != "InnoDB" {
            let message =
                format!("the table {name} is not crash-safe; run ALTER TABLE {name} ENGINE = InnoDB");
            return Err(Error::new(ErrorKind::UnsafeConfig, message));
        }
        comment.strip_prefix("format ").map_or(Ok(()), check_format)?;
    }
    if tables.iter().any(|(.., can_lose_commits)| *can_lose_commits) {
        tracing::warn!(
            server = client.target().server(),
            "a crash of this server can give a held lock to another client; set innodb_flush_log_at_trx_commit and \
             sync_binlog to 1"
        );
    }
    Ok(tables.iter().any(|(name, ..)| name == "lock_lease"))
}

async fn query(client: &Client, sql: String) -> Result<Response> {
    Ok(client.run_unchecked(sql, Priority::Normal).await?.value)
}
