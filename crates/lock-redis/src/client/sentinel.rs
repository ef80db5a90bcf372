//! Finds the primary through Redis Sentinel. The client library can do that too, but only with fixed, short timeouts.

use std::{
    collections::{BTreeSet, HashMap},
    io,
    time::Duration,
};

use futures_util::{StreamExt, future::select_ok, stream::FuturesUnordered};
use lock_core::backend::with_step_timeout;
use redis::{Client, ErrorKind, FromRedisValue, RedisError, RedisResult, aio::MultiplexedConnection};
use tokio::time::{self, Instant};

use crate::{
    config::server::{tcp_address, with_address},
    error::sentinel_error,
    protocol::info::fields,
};

/// The minimum timeout for each response.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);

type Address = (String, u16);

/// What one Sentinel knows about the primary.
struct Report {
    /// The version of its configuration, which increases with every failover. `None` if the user can't read it.
    epoch: Option<u64>,
    /// `None` if the Sentinel considers the primary down, or is replacing it.
    address: Option<Address>,
}

/// Returns the primary of the Sentinels' newest configuration, once it has confirmed that it is a primary.
///
/// `primary` has the settings for that server, with the name under which it is monitored as the host.
pub(crate) async fn find_primary<F: Future<Output = RedisResult<MultiplexedConnection>>>(
    sentinels: &[Client],
    primary: &Client,
    request_timeout: Duration,
    connect: fn(Client) -> F,
) -> RedisResult<(Client, MultiplexedConnection)> {
    let (name, _) = tcp_address(primary).ok_or_else(not_found)?;
    let limit = request_timeout.max(MIN_TIMEOUT);
    let queries = FuturesUnordered::new();
    for sentinel in sentinels {
        let query = async move { query_report(connect(sentinel.clone()).await?, name).await };
        queries.push(with_limit(limit, query));
    }
    // Sentinels with the same configuration usually report the same address.
    let mut attempts = Vec::new();
    for (host, port) in newest_addresses(queries, request_timeout).await? {
        attempts.push(Box::pin(with_limit(limit, async move {
            let client = with_address(primary, host, port)?;
            let mut connection = connect(client.clone()).await?;
            let info: String = redis::cmd("INFO").arg("replication").query_async(&mut connection).await?;
            let is_primary = fields(Some(&info), "role").any(|role| role == "master");
            if is_primary { Ok((client, connection)) } else { Err(not_found()) }
        })));
    }
    select_ok(attempts).await.map(|(found, _)| found)
}

/// Returns at least one address. A failover needs a majority of the Sentinels, so any majority includes one that took
/// part in the last failover. If fewer respond, this only waits briefly for the others.
async fn newest_addresses(
    mut queries: FuturesUnordered<impl Future<Output = RedisResult<Report>>>,
    request_timeout: Duration,
) -> RedisResult<BTreeSet<Address>> {
    let total = queries.len();
    let (mut responses, mut newest_epoch, mut addresses) = (0, None, BTreeSet::new());
    let mut failure = timed_out();
    let mut deadline: Option<Instant> = None;
    while responses <= total / 2 || addresses.is_empty() {
        let response = match deadline {
            Some(deadline) => time::timeout_at(deadline, queries.next()).await.unwrap_or(None),
            None => queries.next().await,
        };
        match response {
            Some(Ok(Report { epoch, address })) => {
                responses += 1;
                if epoch > newest_epoch {
                    newest_epoch = epoch;
                    addresses.clear();
                }
                addresses.extend(address.filter(|_| epoch == newest_epoch));
                // With two Sentinels, a single dead one causes this wait, so it has to be short.
                let patience = request_timeout / if 2 * responses == total { 32 } else { 4 };
                deadline = Some(Instant::now() + patience);
            }
            // An unreachable Sentinel must not hide a wrong password.
            Some(Err(error)) if failure.is_io_error() => failure = sentinel_error(error),
            Some(Err(_)) => {}
            None => break,
        }
    }
    match responses {
        0 => Err(failure),
        _ if addresses.is_empty() => Err(not_found()),
        _ => Ok(addresses),
    }
}

/// Only `MASTERS` has the state and the epoch, but it lists the old primary until all replicas follow the new one. Either
/// command is enough, because the user may not be allowed to run both.
async fn query_report(sentinel: MultiplexedConnection, name: &str) -> RedisResult<Report> {
    let get_address = ["GET-MASTER-ADDR-BY-NAME", name];
    let (entries, current) = tokio::join!(
        query::<Vec<HashMap<String, String>>>(sentinel.clone(), &["MASTERS"]),
        query::<Option<Address>>(sentinel, &get_address),
    );
    let Ok(entries) = entries else {
        return Ok(Report { epoch: None, address: Some(current?.ok_or_else(not_found)?) });
    };
    let (listed, flags, epoch) =
        entries.iter().find_map(|entry| parse_entry(entry, name)).ok_or_else(not_found)?;
    let address = match current {
        Ok(Some(promoted)) if promoted != listed => Some(promoted),
        _ if flags.contains("_down") || flags.contains("failover_in_progress") => None,
        _ => Some(listed),
    };
    Ok(Report { epoch, address })
}

async fn with_limit<T>(limit: Duration, steps: impl Future<Output = RedisResult<T>>) -> RedisResult<T> {
    with_step_timeout(limit, steps).await.unwrap_or_else(|| Err(timed_out()))
}

async fn query<T: FromRedisValue>(mut sentinel: MultiplexedConnection, arguments: &[&str]) -> RedisResult<T> {
    redis::cmd("SENTINEL").arg(arguments).query_async(&mut sentinel).await
}

/// Returns the address, the flags and the epoch in an entry of `SENTINEL MASTERS`, unless it has another name.
fn parse_entry<'a>(
    entry: &'a HashMap<String, String>,
    name: &str,
) -> Option<(Address, &'a str, Option<u64>)> {
    let address = (entry.get("ip")?.clone(), entry.get("port")?.parse().ok()?);
    let epoch = entry.get("config-epoch").and_then(|epoch| epoch.parse().ok());
    (entry.get("name")? == name).then_some((address, entry.get("flags")?, epoch))
}

fn timed_out() -> RedisError {
    io::Error::from(io::ErrorKind::TimedOut).into()
}

fn not_found() -> RedisError {
    (ErrorKind::MasterNameNotFoundBySentinel, "Sentinel reports no working primary with this name").into()
}
