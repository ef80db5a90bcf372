//! Writes the data of a fixture, and prints what a later version must find in it, as TOML.
//!
//! This only uses the published crates, so that it can be compiled with an earlier version of them. The arguments are a
//! URL, or the path of a new shard map followed by the URLs of its clusters.

use std::{
    env, process,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result, bail};
use lock_core::{AnyLocker, Once, Options, Run};
use lock_sharded::{MapSource, Mover, ShardMap, ShardedLocker};

const DAY: Duration = Duration::from_secs(86_400);

#[tokio::main]
async fn main() -> Result<()> {
    let options = Options::default().with_ttl(Duration::from_secs(2)).with_name("billing");
    let mut keys = vec!["orders/42".to_owned()];
    let locks: AnyLocker = match &env::args().skip(1).collect::<Vec<_>>()[..] {
        [url] => url.parse::<lock_any::Address>()?.connect(options).await?,
        [path, urls @ ..] => migrate(path, urls, options, &mut keys).await?,
        [] => bail!("expected a URL"),
    };
    if locks.capabilities().runs {
        let nightly = Run::every(DAY).at(UNIX_EPOCH + 20_800 * DAY);
        for (key, run) in [("nightly", nightly), ("release", Run::named("1.9"))] {
            let Once::Mine(guard) = locks.once(key, &run).await? else { bail!("the server has data") };
            guard.run_and_release(async |run| run.mark_done("exit code 0").await).await?;
        }
        println!("has_runs = true");
    }
    println!("\n[tokens]");
    for key in keys {
        let guard = locks.lock(&key).await?;
        println!("{key:?} = {}", guard.fencing_token());
        guard.release().await?;
    }
    let guard = locks.lock("crashed").await?;
    println!("crashed = {}", guard.fencing_token());
    process::exit(0)
}

/// Migrates one slot from each cluster to the next, and adds a key of that slot to `keys`.
async fn migrate(path: &str, urls: &[String], options: Options, keys: &mut Vec<String>) -> Result<AnyLocker> {
    let map = ShardMap::even(["a", "b", "c", "d"].into_iter().zip(urls))?;
    MapSource::file(path).store(&map).await?;
    let mover = Mover::connect(MapSource::file(path), options.clone()).await?;
    mover.init().await?;
    for (from, to) in map.clusters().zip(map.clusters().skip(1).chain(map.clusters())) {
        let is_there = |key: &String| map.find(key).is_ok_and(|(_, home)| home == from);
        let key = (0..1000).map(|n| format!("moved/{n}")).find(is_there).context("a cluster has no keys")?;
        mover.move_slot(map.find(&key)?.0, to, &()).await?;
        keys.push(key);
    }
    Ok(ShardedLocker::connect(MapSource::file(path), options).await?.into())
}
