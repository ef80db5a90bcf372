//! Measures the overhead of sharding, the throughput of 1, 2 and 4 small clusters, and how a migration delays locks.
//!
//! All servers share one machine, so the requests per lock are more meaningful than the rates.
//! `cargo bench -p lock-sharded` takes a minute or two.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use lock_etcd::EtcdLocker;
use lock_sharded::{AnyLocker, Mover, Options, ShardMap, ShardedLocker};
use test_cluster::Etcd;
use tokio::task::JoinSet;

const TASKS: usize = 16;
const RUN_TIME: Duration = Duration::from_secs(4);

/// Locks different keys from many tasks, and prints the throughput and the number of requests per lock.
async fn measure(name: &str, clusters: &[Etcd], locks: AnyLocker) -> Result<()> {
    let requests = || clusters.iter().map(Etcd::requests).sum::<Result<u64>>();
    let before = requests()?;
    let started_at = Instant::now();
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let locks = locks.clone();
        tasks.spawn(async move {
            let mut locked = 0_u32;
            while started_at.elapsed() < RUN_TIME {
                locks.lock(&format!("orders/{task}/{}", locked % 64)).await?.release().await?;
                locked += 1;
            }
            lock_sharded::Result::Ok(locked)
        });
    }
    let locked = tasks.join_all().await.into_iter().sum::<lock_sharded::Result<u32>>()?;
    let rate = f64::from(locked) / started_at.elapsed().as_secs_f64();
    let request_count = requests()? - before;
    println!("{name:<28} {rate:>8.0} locks/s, {:.2} requests each", request_count as f64 / f64::from(locked));
    Ok(())
}

/// Migrates 128 slots, 16 at a time, while 1,000 locks are held. Prints how long the slots were closed to new locks.
async fn move_slots(map: &ShardMap, locks: &ShardedLocker) -> Result<()> {
    let held =
        try_join_all((0..1_000).map(async |number| locks.lock(&format!("held/{number}")).await)).await?;
    let mover = Mover::connect(map.clone(), Options::default()).await?;
    let to = map.named("c0")?;
    let started_at = Instant::now();
    let slots = map.slots_on("c1")?;
    let moves = stream::iter(slots.iter()).map(|slot| mover.move_slot(*slot, &to, &())).buffer_unordered(16);
    let moved: Vec<_> = moves.try_collect().await?;
    let elapsed = started_at.elapsed();
    let mut delays: Vec<_> = moved.iter().filter_map(|moved| moved.refused).collect();
    delays.sort_unstable();
    for guard in &held {
        guard.verify().await?;
    }
    let median = delays[delays.len() / 2];
    let longest = delays[delays.len() - 1];
    println!(
        "{} slots in {elapsed:.1?}; free keys refused for {median:.1?}, at most {longest:.1?}",
        slots.len()
    );
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    for count in [1, 2, 4] {
        let clusters = (0..count).map(|_| Etcd::start()).collect::<Result<Vec<_>>>()?;
        if let [only] = clusters.as_slice() {
            let plain = EtcdLocker::connect(only.url(), Options::default().with_prefix("plain")).await?;
            measure("lock-etcd, one cluster", &clusters, plain.into()).await?;
        }
        let address = |(index, etcd): (usize, &Etcd)| (format!("c{index}"), format!("etcd:{}", etcd.url()));
        let map = ShardMap::even(clusters.iter().enumerate().map(address))?;
        Mover::connect(map.clone(), Options::default()).await?.init().await?;
        let locks = ShardedLocker::connect(map.clone(), Options::default()).await?;
        measure(&format!("lock-sharded, {count} of them"), &clusters, locks.clone().into()).await?;
        if count == 2 {
            move_slots(&map, &locks).await?;
        }
    }
    Ok(())
}
