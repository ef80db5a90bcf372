//! Tutorial 06: Redlock on five independent Redis servers, which tolerates the loss of any two.
//!
//! A client holds the lock when a majority of the servers (a quorum) has granted it. The example shuts down two servers
//! while the lock is held, and the lock keeps working. After it shuts down a third, there is no quorum: acquiring fails
//! with an error, and the holder loses its lock.
//!
//! Run it with `cargo xtask tutorial 06`. To use your own servers, set `LOCK_TEST_REDLOCK` to five comma-separated
//! URLs. If `LOCK_TEST_MAY_KILL` is set, the example **shuts down three of them**. Otherwise it skips those steps.

use std::{env, time::Duration};

use anyhow::{Context, Result};
use lock_redlock::{ErrorKind, OptionalExt, Options, RedlockLocker, redis};
use tokio::time;

const KEY: &str = "orders/42";
const TTL: Duration = Duration::from_secs(3);

async fn connect(urls: &[&str], prefix: &str) -> Result<RedlockLocker> {
    let options = Options::default().with_ttl(TTL).with_prefix(prefix);
    Ok(RedlockLocker::connect(urls.iter().copied(), options).await?)
}

async fn shut_down(url: &str) -> Result<()> {
    let mut server = redis::Client::open(url)?.get_multiplexed_async_connection().await?;
    // Ignore the error, because Redis closes the connection instead of responding to SHUTDOWN.
    let _ = redis::cmd("SHUTDOWN").arg("NOSAVE").query_async::<()>(&mut server).await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let urls = env::var("LOCK_TEST_REDLOCK")
        .context("set LOCK_TEST_REDLOCK to five Redis URLs, or run `cargo xtask tutorial 06`")?;
    let urls: Vec<&str> = urls.split(',').collect();
    anyhow::ensure!(urls.len() == 5, "LOCK_TEST_REDLOCK must list five servers, but it lists {}", urls.len());

    let prefix = examples::prefix("tutorial06");
    let locks = connect(&urls, &prefix).await?;
    let second_client = connect(&urls, &prefix).await?;
    let guard = locks.lock(KEY).await?;
    println!("Acquired {KEY} on five Redis servers, with fencing token {}.", guard.fencing_token());

    let may_kill = env::var_os("LOCK_TEST_MAY_KILL").is_some();
    if may_kill {
        for url in &urls[..2] {
            shut_down(url).await?;
        }
        println!("Shut down two of the servers.");
    }
    guard.verify().await?;
    anyhow::ensure!(
        second_client.try_lock(KEY).await.optional()?.is_none(),
        "a second client acquired a lock that was held"
    );
    println!("  A majority confirms that the lock is still held, and a second client cannot acquire it.");
    time::sleep(TTL).await;
    anyhow::ensure!(guard.is_held(), "the lock was not renewed although a majority was up");
    println!("  After a full TTL ({TTL:?}) it is still held, because a majority is also enough to renew it.");
    let first = guard.fencing_token();
    guard.release().await?;
    let guard = second_client.lock(KEY).await?;
    println!(
        "  After the release, the second client acquires it with fencing token {}.",
        guard.fencing_token()
    );
    anyhow::ensure!(first < guard.fencing_token(), "the fencing token did not increase");

    if !may_kill {
        guard.release().await?;
        println!("Skipped shutting down servers, because LOCK_TEST_MAY_KILL is not set.");
        println!("=> the lock worked on five servers; none of them was shut down");
        return Ok(());
    }
    shut_down(urls[2]).await?;
    println!("Shut down a third server, so there is no quorum.");
    let error = locks.try_lock(KEY).await.expect_err("there is no quorum");
    println!("  Trying to acquire the lock now fails: {error}");
    anyhow::ensure!(error.kind() == ErrorKind::Unavailable, "expected an Unavailable error");
    let remaining = guard.remaining();
    time::timeout(TTL + Duration::from_secs(5), guard.lost()).await?;
    println!(
        "  The holder's lease was valid for another {:.1} s. Then its guard reported the lock as lost.",
        remaining.as_secs_f64()
    );

    println!(
        "=> the lock survived the loss of two of five servers, and returned an error after losing a third"
    );
    Ok(())
}
