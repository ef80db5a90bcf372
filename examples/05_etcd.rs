//! Tutorial 05: a fair queue of waiters, on etcd.
//!
//! Each client writes its own etcd key under the lock's name. The client with the oldest key holds the lock, and every
//! other client watches only the key just ahead of its own. Waiters are therefore served in order, and a release wakes
//! only one of them. The second part revokes a holder's lease to show that its work is cancelled.
//!
//! Run it with `cargo xtask tutorial 05`. To use your own etcd, set `LOCK_TEST_ETCD` to its endpoints.

use std::{env, time::Duration};

use anyhow::Result;
use lock_etcd::{EtcdLocker, Options, etcd_client};
use tokio::{sync::mpsc, task::JoinSet, time};

const KEY: &str = "orders/42";
const WAITERS: usize = 4;

async fn connect(endpoints: &str, prefix: &str) -> Result<EtcdLocker> {
    Ok(EtcdLocker::connect(endpoints, Options::default().with_prefix(prefix)).await?)
}

async fn wait_for_queue_length(locks: &EtcdLocker, length: usize) -> Result<()> {
    while locks.queue(KEY).await?.len() < length {
        time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = env::var("LOCK_TEST_ETCD").unwrap_or_else(|_| "http://127.0.0.1:2379".to_owned());
    let prefix = examples::prefix("tutorial05");
    let locks = connect(&endpoints, &prefix).await?;

    let guard = locks.lock(KEY).await?;
    println!(
        "Acquired {KEY} with fencing token {}. {WAITERS} more clients now queue for it, one at a time.",
        guard.fencing_token()
    );
    let (served, mut order) = mpsc::unbounded_channel();
    let mut waiters = JoinSet::new();
    for number in 1..=WAITERS {
        let client = connect(&endpoints, &prefix).await?;
        let served = served.clone();
        waiters.spawn(async move {
            let guard = client.lock(KEY).await?;
            served.send((number, guard.fencing_token()))?;
            anyhow::Ok(guard.release().await?)
        });
        wait_for_queue_length(&locks, 1 + number).await?;
    }
    println!("The queue in etcd:");
    for (position, entry) in locks.queue(KEY).await?.iter().enumerate() {
        let role =
            if position == 0 { "holds the lock".to_owned() } else { format!("watches entry {position}") };
        println!("  {}. token {:>4}, lease {:x}: {role}", position + 1, entry.fencing_token, entry.lease);
    }
    guard.release().await?;
    while let Some(waiter) = waiters.join_next().await {
        waiter??;
    }
    let order: Vec<_> = std::iter::from_fn(|| order.try_recv().ok()).collect();
    let numbers: Vec<_> = order.iter().map(|(number, _)| *number).collect();
    println!(
        "After the release, the waiters got the lock in the order {numbers:?}, with increasing tokens.\n"
    );
    anyhow::ensure!(
        numbers.is_sorted() && order.is_sorted_by_key(|(_, token)| *token),
        "the waiters were not served in order with increasing tokens"
    );

    println!("Now an operator revokes the holder's lease while it is working:");
    let guard = locks.lock(KEY).await?;
    let lease = locks.queue(KEY).await?[0].lease;
    let endpoints: Vec<_> = endpoints.split(',').collect();
    let mut operator = etcd_client::Client::connect(endpoints, None).await?;
    let (report, mut progress) = mpsc::unbounded_channel();
    let work = async move {
        for step in 1.. {
            report.send(step).ok();
            time::sleep(Duration::from_millis(20)).await;
        }
    };
    let revoke = async {
        time::sleep(Duration::from_millis(200)).await;
        operator.lease_revoke(lease).await
    };
    let (work_result, revoke_result) = tokio::join!(guard.run(work), revoke);
    revoke_result?;
    let error = work_result.expect_err("the lease was revoked");
    let last_step = std::iter::from_fn(|| progress.try_recv().ok()).last().unwrap_or(0);
    println!("  The work was cancelled after step {last_step}: {error}");
    drop(guard);
    let next = locks.lock(KEY).await?;
    println!(
        "  The same locker opened a new session and acquired the lock again, with fencing token {}.",
        next.fencing_token()
    );
    next.release().await?;

    println!("=> {WAITERS} waiters were served in order of arrival, and revoking a lease cancelled the work");
    Ok(())
}
