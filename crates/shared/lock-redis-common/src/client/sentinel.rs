//! Finds the primary through Redis Sentinel. The client library can do that too, but only with fixed, short timeouts.

use std::{
    cmp::{Ordering, Reverse},
    collections::HashMap,
    io,
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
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
    address: Address,
    /// `false` if the Sentinel considers the primary down, or is replacing it.
    is_up: bool,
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
    let mut failure = not_found();
    for (host, port) in find_addresses(queries, request_timeout).await? {
        let attempt = with_limit(limit, async move {
            let client = with_address(primary, host, port)?;
            let mut connection = connect(client.clone()).await?;
            let info: String = redis::cmd("INFO").arg("replication").query_async(&mut connection).await?;
            let is_primary = fields(Some(&info), "role").any(|role| role == "master");
            if is_primary { Ok((client, connection)) } else { Err(not_found()) }
        });
        match attempt.await {
            Ok(found) => return Ok(found),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Returns the primary that a majority of the Sentinels names. The caller must apply a timeout.
pub(crate) async fn agreed_primary<F: Future<Output = RedisResult<MultiplexedConnection>>>(
    sentinels: &[Client],
    primary: &Client,
    connect: fn(Client) -> F,
) -> RedisResult<Client> {
    let (name, _) = tcp_address(primary).ok_or_else(not_found)?;
    let mut queries = FuturesUnordered::new();
    for sentinel in sentinels {
        queries.push(async move { query_report(connect(sentinel.clone()).await?, name).await });
    }
    let mut reports = Vec::new();
    while let Some(report) = queries.next().await {
        reports.extend(report);
        if let Some(last) = reports.last().filter(|last| votes(&reports, &last.address) > sentinels.len() / 2)
        {
            return with_address(primary, last.address.0.clone(), last.address.1);
        }
    }
    Err(not_found())
}

/// Returns at least one address. It waits for a majority, because Sentinels that a partition has left out of an
/// automatic failover are a minority. If fewer respond, or if they disagree, it only waits briefly for the others.
async fn find_addresses(
    mut queries: FuturesUnordered<impl Future<Output = RedisResult<Report>>>,
    request_timeout: Duration,
) -> RedisResult<Vec<Address>> {
    let total = queries.len();
    let (mut reports, mut addresses) = (Vec::new(), Vec::new());
    let mut failure = timed_out();
    let mut deadline: Option<Instant> = None;
    loop {
        let response = match deadline {
            Some(deadline) => time::timeout_at(deadline, queries.next()).await.unwrap_or(None),
            None => queries.next().await,
        };
        match response {
            Some(Ok(report)) => {
                reports.push(report);
                addresses = choose_addresses(&reports, total);
                let epochs_differ = reports.iter().any(|report| report.epoch != reports[0].epoch);
                let patience = match ((2 * reports.len()).cmp(&total), addresses.first()) {
                    (Ordering::Greater, Some(first))
                        if epochs_differ || votes(&reports, first) > total / 2 =>
                    {
                        break;
                    }
                    // With two Sentinels, a single dead one causes this wait, so it has to be short.
                    (Ordering::Equal, Some(first)) if votes(&reports, first) == reports.len() => {
                        Some(request_timeout / 32)
                    }
                    (_, Some(_)) | (Ordering::Greater, None) => Some(request_timeout / 4),
                    // These Sentinels may be the only ones that can't reach the primary.
                    (_, None) => None,
                };
                deadline = patience.map(|patience| Instant::now() + patience);
            }
            // An unreachable Sentinel must not hide a wrong password.
            Some(Err(error)) if failure.is_io_error() => failure = sentinel_error(error),
            Some(Err(_)) => {}
            None => break,
        }
    }
    if addresses.is_empty() {
        Err(if reports.is_empty() { failure } else { not_found() })
    } else {
        Ok(addresses)
    }
}

/// Returns the working primaries of the newest configuration, in the order of their votes, or else one that a majority
/// of the `total` Sentinels reports. Their epoch starts again at 0 if they are set up again, and one that was left out
/// never learns of that.
fn choose_addresses(reports: &[Report], total: usize) -> Vec<Address> {
    let newest_epoch = reports.iter().filter_map(|report| report.epoch).max();
    let newest = || reports.iter().filter(|report| report.epoch == newest_epoch);
    // Sentinels with equal epochs never correct each other, so a minority is no fallback while the primary is down.
    let agreed = newest().map(|report| &report.address).find(|address| votes(newest(), address) > total / 2);
    let mut addresses: Vec<&Address> =
        working(newest()).filter(|address| agreed.is_none_or(|agreed| agreed == *address)).collect();
    if addresses.is_empty() {
        let is_agreed =
            |address: &&Address| working(reports).filter(|other| other == address).count() > total / 2;
        addresses.extend(working(reports).find(is_agreed));
    }
    // In a tie, all clients must make the same choice.
    addresses.sort_by_key(|address| (Reverse(votes(reports, address)), *address));
    addresses.dedup();
    addresses.into_iter().cloned().collect()
}

fn votes<'a>(reports: impl IntoIterator<Item = &'a Report>, address: &Address) -> usize {
    reports.into_iter().filter(|report| report.address == *address).count()
}

fn working<'a>(reports: impl IntoIterator<Item = &'a Report>) -> impl Iterator<Item = &'a Address> {
    reports.into_iter().filter(|report| report.is_up).map(|report| &report.address)
}

/// Only `MASTERS` has the state and the epoch, but it lists the old primary until all replicas follow the new one.
/// Either command is enough, because the user may not be allowed to run both.
async fn query_report(sentinel: MultiplexedConnection, name: &str) -> RedisResult<Report> {
    let get_address = ["GET-MASTER-ADDR-BY-NAME", name];
    let (entries, current) = tokio::join!(
        query::<Vec<HashMap<String, String>>>(sentinel.clone(), &["MASTERS"]),
        query::<Option<Address>>(sentinel, &get_address),
    );
    let Ok(entries) = entries else {
        return Ok(Report { epoch: None, address: current?.ok_or_else(not_found)?, is_up: true });
    };
    let (listed, flags, epoch) =
        entries.iter().find_map(|entry| parse_entry(entry, name)).ok_or_else(not_found)?;
    let (address, is_up) = match current {
        Ok(Some(promoted)) if promoted != listed => (promoted, true),
        _ => (listed, !flags.contains("_down") && !flags.contains("failover_in_progress")),
    };
    Ok(Report { epoch, address, is_up })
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The port of a primary, and whether it is up.
    type Primary = (u16, bool);

    const FIRST: Primary = (1, true);
    const FIRST_DOWN: Primary = (1, false);
    const SECOND: Primary = (2, true);
    const SECOND_DOWN: Primary = (2, false);

    /// A Sentinel that must not be waited for.
    const UNWANTED: (u64, u64, Primary) = (900, 9, (3, true));

    /// Each Sentinel has its delay in milliseconds, its epoch, and the primary that it reports.
    async fn ports(sentinels: &[(u64, u64, Primary)]) -> Vec<u16> {
        let respond = async |&(delay, epoch, (port, is_up)): &(u64, u64, Primary)| {
            time::sleep(Duration::from_millis(delay)).await; // why: paused time, which models a round trip
            Ok(Report { epoch: Some(epoch), address: (String::new(), port), is_up })
        };
        let found = find_addresses(sentinels.iter().map(respond).collect(), Duration::from_secs(1)).await;
        found.into_iter().flatten().map(|(_, port)| port).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn newest_working_primary_is_found_without_waiting_for_every_sentinel() {
        assert_eq!(ports(&[(1, 0, FIRST), (200, 1, SECOND), UNWANTED]).await, [2]);
        assert_eq!(ports(&[(1, 0, FIRST), UNWANTED]).await, [1]);
        assert_eq!(ports(&[(1, 0, FIRST), UNWANTED, UNWANTED]).await, [1]);
        assert_eq!(ports(&[(1, 0, FIRST), (2, 1, SECOND_DOWN), UNWANTED]).await, [0; 0]);
        assert_eq!(ports(&[(1, 0, FIRST_DOWN), (900, 0, FIRST)]).await, [1]);
        assert_eq!(ports(&[(1, 3, FIRST_DOWN), (2, 0, SECOND), (3, 0, SECOND)]).await, [2]);
        assert_eq!(ports(&[(1, 0, FIRST), (2, 0, FIRST), (3, 9, SECOND)]).await, [1]);
    }

    #[tokio::test(start_paused = true)]
    async fn majority_decides_among_equal_epochs() {
        assert_eq!(ports(&[(1, 0, FIRST), (2, 0, SECOND), (200, 0, SECOND)]).await, [2]);
        assert_eq!(ports(&[(1, 0, FIRST), (2, 0, SECOND_DOWN), (200, 0, SECOND_DOWN)]).await, [0; 0]);
        assert_eq!(ports(&[(1, 0, FIRST), (2, 0, SECOND), (100, 0, SECOND), (100, 0, SECOND)]).await, [2]);
        assert_eq!(ports(&[(1, 0, SECOND), (2, 0, FIRST), UNWANTED]).await, [1, 2]);
        assert_eq!(ports(&[(1, 0, FIRST), (2, 0, SECOND), (3, 0, SECOND), UNWANTED, UNWANTED]).await, [2, 1]);
    }
}
