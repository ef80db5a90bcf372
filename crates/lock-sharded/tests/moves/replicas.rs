//! Failover of a Redis server with shard slots to its replica.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use lock_sharded::{Key, Mover, OptionalExt, ShardMap, ShardedLocker, Slot, Step};
use test_cluster::{Behaviour, Direction, Front, Persistence, Proxy, Redis, eventually, scaled};

use crate::deployment::{BeforeStep, HELD, assert_held, options, tests};

tests! { promoted_replica_does_not_grant_locks_in_a_migrated_slot a_slot_is_not_opened_on_a_replica }

/// A Redis primary and its replica, behind a proxy that can switch between them without closing client connections.
struct ReplicatedRedis {
    primary: Redis,
    replica: Redis,
    link: Proxy,
    front: Front,
}

impl ReplicatedRedis {
    fn start() -> Result<Self> {
        let redis = || Redis::builder().persistence(Persistence::AofAlways);
        let primary = redis().start()?;
        let link = Proxy::start(primary.address())?;
        let replica = redis().replica_of(link.port()).start()?;
        let front = Front::start(primary.address())?;
        Ok(Self { primary, replica, link, front })
    }

    /// Waits until the replica has `marker` for the slot, and then drops all replication traffic to it.
    fn stop_replication_at(&self, marker: &str) -> Result<()> {
        eventually("the marker to be replicated", scaled(Duration::from_secs(30)), || {
            self.assert_replica_marker(marker)
        })?;
        self.link.set(Direction::ToClient, Behaviour::Swallow);
        Ok(())
    }

    fn assert_replica_marker(&self, marker: &str) -> Result<()> {
        let slot = Slot::of(&Key::new(HELD)?).index();
        let found = self.replica.command(&["GET", &format!("lock:{{slot:{slot:02x}}}#marker")])?.text();
        ensure!(found.starts_with(marker), "the replica has {found:?}");
        Ok(())
    }

    fn fail_over(&self) -> Result<()> {
        self.replica.promote()?;
        self.front.switch(self.replica.address());
        Ok(())
    }
}

/// The replica misses a migration and is then promoted, both with and without the clients having to reconnect.
async fn promoted_replica_does_not_grant_locks_in_a_migrated_slot() -> Result<()> {
    for kills_primary in [true, false] {
        let old = ReplicatedRedis::start()?;
        let new = Redis::builder().persistence(Persistence::AofAlways).start()?;
        let map = ShardMap::even([("a", format!("redis://{}", old.front.address()))])?
            .with_cluster("b", new.url())?;
        let mover = Mover::connect(map.clone(), options()).await?;
        mover.init().await?;
        let holder = ShardedLocker::connect(map.clone(), options()).await?;
        let contender = ShardedLocker::connect(map.clone(), options()).await?;
        contender.lock(HELD).await?.release().await?;
        old.stop_replication_at("open 0")?;
        mover.move_slot(map.find(HELD)?.0, &map.named("b")?, &()).await?;
        let guard = holder.lock(HELD).await?;
        if kills_primary {
            old.primary.kill()?;
        }
        old.fail_over()?;
        old.assert_replica_marker("open 0")?;
        for _ in 0..3 {
            let granted = matches!(contender.try_lock(HELD).await.optional(), Ok(Some(_)));
            ensure!(!granted, "two clusters granted the same key");
        }
        assert_held(&guard).await?;
    }
    Ok(())
}

/// A replica that is promoted during the migration is missing the copies of the held locks.
async fn a_slot_is_not_opened_on_a_replica() -> Result<()> {
    let old = Redis::builder().persistence(Persistence::AofAlways).start()?;
    let new = Arc::new(ReplicatedRedis::start()?);
    let map =
        ShardMap::even([("a", old.url())])?.with_cluster("b", format!("redis://{}", new.front.address()))?;
    let slot = map.find(HELD)?.0;
    let to = map.named("b")?;
    let mover = Mover::connect(map.clone(), options()).await?;
    mover.init().await?;
    let guard = ShardedLocker::connect(map.clone(), options()).await?.lock(HELD).await?;
    let stopped = Mover::connect(map.clone(), options()).await?.stopping_before(Step::Copy);
    stopped.move_slot(slot, &to, &()).await.expect_err("the mover should stop early");
    new.stop_replication_at("preparing")?;
    let redis = Arc::clone(&new);
    let result = mover.resume(slot, &BeforeStep(Step::Open, move || redis.fail_over())).await;
    ensure!(result.is_err(), "the slot was opened without the copies of its held locks");
    let contender = ShardedLocker::connect(map, options()).await?;
    ensure!(!matches!(contender.try_lock(HELD).await.optional(), Ok(Some(_))), "the lock should be held");
    assert_held(&guard).await
}
