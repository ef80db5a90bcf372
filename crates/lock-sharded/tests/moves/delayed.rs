//! Requests of a holder that arrive after its lock has left a cluster and returned.

use anyhow::{Result, ensure};
use lock_conformance::becomes;
use lock_sharded::{OptionalExt, ShardedLocker, Step};
use test_cluster::{Redis, resp::Value};

use crate::{
    deployment::{Deployment, HELD, TTL, assert_held, options, tests},
    servers::Kind,
};

tests! { delayed_requests_spare_a_lock_that_returns_to_redis delayed_requests_spare_a_lock_that_returns_to_redlock }

async fn delayed_requests_spare_a_lock_that_returns_to_redis() -> Result<()> {
    check(Kind::Redis, "slot").await
}

async fn delayed_requests_spare_a_lock_that_returns_to_redlock() -> Result<()> {
    check(Kind::Redlock, "redslot").await
}

/// Returns the calls of scripts for `name` in the slow log. A request that was sent with its source is truncated there,
/// but follows an attempt with the script's hash.
fn requests(redis: &Redis, name: &str) -> Result<Vec<Vec<String>>> {
    let Value::Array(entries) = redis.command(&["SLOWLOG", "GET", "100000"])? else { return Ok(Vec::new()) };
    let arguments = entries.iter().filter_map(|entry| match entry {
        Value::Array(fields) => Some(fields[3].texts()),
        _ => None,
    });
    Ok(arguments.filter(|words| words[0] == "EVALSHA" && words.iter().any(|word| word == name)).collect())
}

/// Repeats every request that the old cluster has received for the lock: once for its copy, and once after the holder
/// has adopted that.
async fn check(kind: Kind, tag: &str) -> Result<()> {
    let deployment = Deployment::start(&[kind, Kind::Redis]).await?;
    let servers = deployment.clusters[0].redis();
    let name = format!("lock:{{{tag}:{:02x}}}:%7Border-42%7D/payment", deployment.slot.index());
    let options = options().with_renew_every(TTL.get() / 40);
    let locks = ShardedLocker::connect(deployment.source.clone(), options).await?;
    for redis in servers {
        redis.command(&["CONFIG", "SET", "slowlog-max-len", "100000"])?;
        redis.command(&["CONFIG", "SET", "slowlog-log-slower-than", "0"])?;
    }
    let guard = locks.lock(HELD).await?;
    let acquires = requests(&servers[0], &name)?.len();
    becomes("a renewal", true, || Ok(requests(&servers[0], &name)?.len() > acquires + 1)).await;
    deployment.move_to("b").await?;
    let delayed = servers.iter().map(|redis| requests(redis, &name)).collect::<Result<Vec<_>>>()?;
    let deliver = || {
        for (redis, requests) in servers.iter().zip(&delayed) {
            let mut connection = redis.connect(TTL.get())?;
            requests.iter().try_for_each(|request| connection.call(request).map(drop))?;
        }
        anyhow::Ok(())
    };

    deployment.stop_before(Step::Open, "a").await?;
    deliver()?;
    let has_copy = |redis: &&Redis| redis.command(&["PTTL", &name]).is_ok_and(|ttl| ttl.as_int() == Some(-1));
    ensure!(
        servers.iter().filter(has_copy).count() > servers.len() / 2,
        "the copy was deleted, or got a lease"
    );
    deployment.move_to("a").await?;
    deliver()?;
    ensure!(deployment.locker().await?.try_lock(HELD).await.optional()?.is_none(), "a held key was granted");
    assert_held(&guard).await
}
