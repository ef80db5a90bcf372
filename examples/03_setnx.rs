//! Tutorial 03: many buyers compete for one order on a single Redis server.
//!
//! Every buyer calls `try_lock`, which works like `SET NX PX`. The first request to reach Redis wins, regardless of
//! the clients' clocks, and the other buyers give up. The example then shows why a Redis lock also needs an owner check
//! and a TTL.
//!
//! Run it with `cargo xtask tutorial 03`. To use your own Redis server, set `LOCK_TEST_REDIS` to its URL.

use std::{env, time::Duration};

use lock_setnx::{OptionalExt, Options, SetnxLocker, redis};
use tokio::{sync::Barrier, task::JoinSet, time};

const BUYERS: usize = 50;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let url = env::var("LOCK_TEST_REDIS").unwrap_or_else(|_| "redis://127.0.0.1:6379".to_owned());
    let options =
        Options::default().with_ttl(Duration::from_secs(5)).with_prefix(examples::prefix("tutorial03"));

    println!("{BUYERS} buyers, each with its own connection, try to lock the same order.");
    let start = std::sync::Arc::new(Barrier::new(BUYERS));
    let mut buyers = JoinSet::new();
    for number in 0..BUYERS {
        let url = url.clone();
        let options = options.clone();
        let start = start.clone();
        buyers.spawn(async move {
            let locks = SetnxLocker::connect(url, options).await?;
            start.wait().await;
            Ok::<_, lock_setnx::Error>((number, locks.try_lock("order").await.optional()?, locks))
        });
    }
    let mut winners = Vec::new();
    while let Some(buyer) = buyers.join_next().await {
        let (number, guard, locks) = buyer??;
        winners.extend(guard.map(|guard| (number, guard, locks)));
    }
    anyhow::ensure!(winners.len() == 1, "expected exactly one winner, but {} buyers won", winners.len());
    let (number, guard, locks) = winners.remove(0);
    println!(
        "Buyer {number} won because its request reached Redis first. The other {} give up.\n",
        BUYERS - 1
    );

    let name = locks.name_in_redis("order")?;
    let mut connection = redis::Client::open(url)?.get_multiplexed_async_connection().await?;

    println!("Why a lock needs an owner check: another client deletes the winner's lock with a plain DEL.");
    let () = redis::cmd("DEL").arg(&name).query_async(&mut connection).await?;
    let second = locks.try_lock("order").await?;
    println!(
        "  Two buyers now think that they hold the lock, with fencing tokens {} and {}.",
        guard.fencing_token(),
        second.fencing_token()
    );
    let release = guard.release().await;
    println!("  The first buyer's release fails: {}", release.expect_err("the lock has a new owner"));
    second.verify().await?;
    println!("  The second buyer still holds the lock, because `release` checks the owner first.\n");
    second.release().await?;

    println!("Why a lock needs a TTL: a buyer crashes while holding the lock.");
    let crashed_owner = format!("{:032x}:0", 0);
    let () = redis::cmd("SET").arg(&name).arg(&crashed_owner).arg("NX").query_async(&mut connection).await?;
    time::sleep(Duration::from_secs(2)).await;
    anyhow::ensure!(locks.try_lock("order").await.optional()?.is_none());
    println!("  Without a TTL, the order is still locked two seconds later, and would stay locked forever.");
    let () = redis::cmd("SET")
        .arg(&name)
        .arg(&crashed_owner)
        .arg("PX")
        .arg(1000)
        .query_async(&mut connection)
        .await?;
    let guard = time::timeout(Duration::from_secs(10), locks.lock("order")).await??;
    println!("  With a TTL of one second, the lock expires and the next buyer acquires it.");
    // Dropping a guard releases the lock in the background, and `close` waits for that to finish.
    drop(guard);
    locks.close().await;
    anyhow::ensure!(redis::cmd("EXISTS").arg(&name).query_async::<u8>(&mut connection).await? == 0);

    println!("=> exactly one of {BUYERS} buyers won; a Redis lock also needs an owner check and a TTL");
    Ok(())
}
