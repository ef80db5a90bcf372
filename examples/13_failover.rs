//! Tutorial 13: a Redis failover, first without failover mode and then with it.
//!
//! A replica is promoted while the old primary keeps running, as it does in a network partition. Without the mode, the
//! first client keeps renewing its lock there, while the new primary grants the same key to a second client. With the
//! mode, those renewals don't count, because no replica confirms them.
//!
//! Run it with `cargo xtask tutorial 13`. To use your own servers, set `LOCK_TEST_REDIS_REPLICATED` to three
//! comma-separated URLs. The example **changes their roles, and replaces their data with that of the first one**.

use std::{env, time::Duration};

use anyhow::{Context, Result, ensure};
use lock_setnx::{Options, SetnxLocker, Target, redis};

const KEY: &str = "orders/42";
const TTL: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Makes the first of `urls` a primary, and the others its replicas.
fn assign_roles(urls: &[&str]) -> Result<()> {
    let primary = Target::url(urls[0])?.server();
    let primary = primary.rsplit_once(':').context("each server needs a host and a port")?;
    for (index, url) in urls.iter().enumerate() {
        let mut server = redis::Client::open(*url)?.get_connection()?;
        redis::cmd("REPLICAOF").arg(if index == 0 { ("NO", "ONE") } else { primary }).exec(&mut server)?;
    }
    Ok(())
}

/// Returns how many clients hold the lock after a failover.
async fn fail_over(urls: &[&str], parameters: &str) -> Result<usize> {
    let options = Options::default().with_ttl(TTL).with_prefix(examples::prefix("tutorial13"));
    let connect = |url: &str| SetnxLocker::connect(format!("{url}{parameters}"), options.clone());

    assign_roles(urls)?;
    let first = connect(urls[0]).await?.lock_timeout(KEY, TIMEOUT).await?;
    println!("  The first client holds {KEY} on the primary.");

    assign_roles(&urls[1..])?;
    println!("  A replica is promoted, and the other one follows it. The old primary keeps running.");
    let second = connect(urls[1]).await?.lock_timeout(KEY, TIMEOUT).await?;
    println!("  A second client has acquired {KEY} on the new primary.");

    match first.loss_reason() {
        Some(reason) => println!("  The first client had lost its lock by then: {reason}."),
        None => println!("  The first client still holds it too."),
    }
    Ok([first, second].iter().filter(|guard| guard.is_held()).count())
}

#[tokio::main]
async fn main() -> Result<()> {
    let urls = env::var("LOCK_TEST_REDIS_REPLICATED")
        .context("set LOCK_TEST_REDIS_REPLICATED to three Redis URLs, or run `cargo xtask tutorial 13`")?;
    let urls: Vec<&str> = urls.split(',').collect();
    ensure!(
        urls.len() == 3,
        "LOCK_TEST_REDIS_REPLICATED must list three servers, but it lists {}",
        urls.len()
    );

    println!("Without failover mode:");
    let without = fail_over(&urls, "").await?;
    let parameters = format!("?replicas=2&max_ttl={TTL:?}");
    println!("With failover mode ({parameters}), in which a new primary first pauses for max_ttl:");
    let with = fail_over(&urls, &parameters).await?;
    assign_roles(&urls)?;

    ensure!((without, with) == (2, 1), "expected 2 holders and then 1, but there were {without} and {with}");
    println!("=> the failover left {without} holders without failover mode, and {with} with it");
    Ok(())
}
