//! What a load left on the servers: looked for under its own prefix, removed, and looked for again.

use std::{fmt, time::Duration};

use anyhow::{Result, anyhow};
use etcd_client::{ConnectOptions, DeleteOptions};
use futures_util::future::BoxFuture;
use lock_postgres::tokio_postgres::{self, NoTls};
use redis::cmd;
use tokio::time::{sleep, timeout};
use zookeeper_client::Error as ZkError;

use super::login::Login;
use crate::setup::Backend;

/// How long a server may take to tell.
const PATIENCE: Duration = Duration::from_secs(10);

/// What is left under the prefix of a run.
#[derive(Debug)]
pub(crate) enum Remains {
    /// A list of the prefix was empty, after so many of the lock's own counters were removed.
    Nothing(usize),
    /// Nobody could look.
    Unknown {
        /// What all names begin with.
        prefix: String,
        /// Why not.
        reason: String,
    },
}

impl fmt::Display for Remains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nothing(removed) => {
                write!(f, "cleaned up: removed {removed} test entries, and none remain")
            }
            Self::Unknown { prefix, reason } => write!(
                f,
                "cleanup failed: {reason}; the test's locks will expire, but if the server still has its data, delete \
                the counters whose names start with {prefix}"
            ),
        }
    }
}

/// Removes all that `prefix` names on the servers, and looks whether it is gone.
pub(crate) async fn remove(
    backend: Backend,
    urls: &[String],
    login: Option<&Login>,
    prefix: &str,
) -> Remains {
    let removed = timeout(PATIENCE, removed(backend, urls, login, prefix)).await;
    match removed.unwrap_or_else(|_| Err(anyhow!("no response within {PATIENCE:?}"))) {
        Ok(count) => Remains::Nothing(count),
        Err(error) => Remains::Unknown { prefix: prefix.to_owned(), reason: error.root_cause().to_string() },
    }
}

/// Goes on until a list is empty: a request that was under way may still arrive.
async fn removed(backend: Backend, urls: &[String], login: Option<&Login>, prefix: &str) -> Result<usize> {
    let mut sum = 0;
    loop {
        let mut unseen = None;
        let count = match backend {
            Backend::Local => 0,
            Backend::Setnx | Backend::Redlock => {
                let mut count = 0;
                for url in urls {
                    match from_redis(url, prefix).await {
                        Ok(removed) => count += removed,
                        // One that is gone is no reason to leave anything on the others.
                        Err(error) => unseen = Some(error),
                    }
                }
                count
            }
            Backend::Postgres => from_postgres(&urls[0], prefix).await?,
            Backend::Etcd => from_etcd(urls, login, prefix).await?,
            Backend::Zk => from_zookeeper(urls, login, prefix).await?,
        };
        sum += count;
        if count == 0 {
            return unseen.map_or(Ok(sum), Err);
        }
        sleep(Duration::from_millis(50)).await;
    }
}

async fn from_redis(url: &str, prefix: &str) -> Result<usize> {
    let client = redis::Client::open(url)?;
    let address = client.get_connection_info().addr();
    let mut connection =
        client.get_multiplexed_async_connection().await.map_err(|error| anyhow!("{address}: {error}"))?;
    let (mut cursor, mut count) = (0_u64, 0);
    loop {
        let (next, names): (u64, Vec<String>) = cmd("SCAN")
            .arg(cursor)
            .arg("MATCH")
            .arg(format!("{prefix}*"))
            .arg("COUNT")
            .arg(1000)
            .query_async(&mut connection)
            .await?;
        for name in names {
            count += cmd("DEL").arg(name).query_async::<usize>(&mut connection).await?;
        }
        cursor = next;
        if cursor == 0 {
            return Ok(count);
        }
    }
}

async fn from_postgres(url: &str, prefix: &str) -> Result<usize> {
    let schema = lock_postgres::Target::url(url)?.schema().replace('"', "\"\"");
    let (server, parameters) = url.split_once('?').unwrap_or((url, ""));
    // Two parameters are those of the lock alone.
    let is_known =
        |parameter: &&str| !["schema=", "sslrootcert="].iter().any(|own| parameter.starts_with(own));
    let parameters: Vec<_> = parameters.split('&').filter(is_known).collect();
    let url = format!("{server}?{}", parameters.join("&"));
    let (client, connection) = tokio_postgres::connect(url.trim_end_matches('?'), NoTls).await?;
    tokio::spawn(connection);
    let delete = format!("DELETE FROM \"{schema}\".lock_lease WHERE starts_with(name, $1)");
    Ok(usize::try_from(client.execute(&delete, &[&format!("{prefix}:")]).await?)?)
}

async fn from_etcd(urls: &[String], login: Option<&Login>, prefix: &str) -> Result<usize> {
    let user = |login: &Login| ConnectOptions::new().with_user(&*login.user, &*login.password);
    let mut client = etcd_client::Client::connect(urls, login.map(user)).await?;
    let answer = client.delete(prefix, Some(DeleteOptions::new().with_prefix())).await?;
    Ok(usize::try_from(answer.deleted())?)
}

async fn from_zookeeper(urls: &[String], login: Option<&Login>, prefix: &str) -> Result<usize> {
    let mut connector = zookeeper_client::Client::connector();
    if let Some(Login { user, password }) = login {
        connector = connector.with_auth("digest", format!("{user}:{password}").as_bytes());
    }
    let client = connector.connect(&urls.join(",")).await?;
    delete_below(&client, format!("/{prefix}")).await
}

fn delete_below(client: &zookeeper_client::Client, path: String) -> BoxFuture<'_, Result<usize>> {
    Box::pin(async move {
        let children = match client.list_children(&path).await {
            Err(ZkError::NoNode) => return Ok(0),
            children => children?,
        };
        let mut count = 1;
        for child in children {
            count += delete_below(client, format!("{path}/{child}")).await?;
        }
        match client.delete(&path, None).await {
            // Somebody else did, or something came meanwhile: the next look sees it.
            Ok(()) | Err(ZkError::NoNode | ZkError::NotEmpty) => Ok(count),
            Err(error) => Err(error.into()),
        }
    })
}
