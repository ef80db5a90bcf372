//! Creates and checks the tables.

use lock_core::{Error, ErrorKind, Result, backend::check_format};

use crate::{
    client::{Client, connection::Response, pool::Priority},
    protocol::session::{create_tables, describe_tables},
};

pub(super) async fn prepare(client: &Client) -> Result<()> {
    let tables = check(client).await?;
    let has_leases = tables.iter().any(|name| name == "lock_lease");
    let is_inspect_only = client.pool.connector.is_inspect_only;
    if has_leases && (tables.len() == 2 || is_inspect_only) {
        return Ok(());
    }
    if is_inspect_only {
        let message = "the database has no table lock_lease, or this account isn't allowed to read it; check the URL \
                       and the account's permissions";
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    let sql = create_tables();
    match query(client, sql.clone()).await {
        // Only `FENCE_SQL` needs the other table, and it fails clearly without it.
        Err(_) if has_leases => Ok(()),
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

/// Checks the tables that the account can see, and returns their names.
async fn check(client: &Client) -> Result<Vec<String>> {
    let tables: Vec<(String, String, String)> = query(client, describe_tables()).await?.rows()?;
    for (name, engine, comment) in &tables {
        if engine != "InnoDB" {
            let message =
                format!("the table {name} is not crash-safe; run ALTER TABLE {name} ENGINE = InnoDB");
            return Err(Error::new(ErrorKind::UnsafeConfig, message));
        }
        comment.strip_prefix("format ").map_or(Ok(()), check_format)?;
    }
    Ok(tables.into_iter().map(|(name, ..)| name).collect())
}

async fn query(client: &Client, sql: String) -> Result<Response> {
    Ok(client.run_unchecked(sql, Priority::Normal).await?.value)
}
