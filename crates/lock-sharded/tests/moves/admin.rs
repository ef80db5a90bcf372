//! Listing the locks of a sharded deployment.

use std::time::Duration;

use anyhow::Result;
use lock_core::inspect::HolderPage;
use lock_sharded::{ShardedLocker, Step};

use crate::{
    deployment::{Deployment, HELD, OTHER, options, tests},
    servers::Kind,
};

tests!(an_inspect_only_locker_finds_migrated_locks a_follower_sees_the_name_throughout_migrations);

async fn an_inspect_only_locker_finds_migrated_locks() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Redis]).await?;
    let operator =
        ShardedLocker::connect(deployment.source.clone(), options().with_inspect_only(true)).await?;
    assert_eq!((operator.capabilities().shared, operator.capabilities().max_permits), (false, 64));
    deployment.move_to("b").await?;
    let locks = deployment.locker().await?;
    let guards = [locks.lock(HELD).await?, locks.lock(OTHER).await?];
    assert_eq!(
        operator.holder(HELD).await?.map(|holder| holder.fencing_token),
        Some(guards[0].fencing_token())
    );
    let first: HolderPage = operator.holders_with_prefix("{order-42}/pay", None).await?;
    let second: HolderPage = operator.holders_with_prefix("{order-42}/pay", first.next.as_deref()).await?;
    assert_eq!(second.holders.iter().map(|holder| holder.key.as_str()).collect::<Vec<&str>>(), [HELD]);
    Ok(())
}

async fn a_follower_sees_the_name_throughout_migrations() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Etcd, Kind::Zk]).await?;
    let follower = deployment.locker_with_stale_map().await?;
    let leader = ShardedLocker::connect(deployment.source.clone(), options().with_name("web-1")).await?;
    // The lock starts on etcd, so that Redis gets an owner ID that was created for another cluster.
    deployment.move_to("b").await?;
    let _guard = leader.lock(HELD).await?;
    let name = async || {
        anyhow::Ok(follower.holder(HELD).await?.and_then(|holder| holder.identity).map(|it| it.name))
    };
    assert_eq!(name().await?.as_deref(), Some("web-1"));
    let mut watch = follower.watch_holder(HELD).with_interval(Duration::from_millis(10));
    watch.changed().await?;
    for cluster in ["c", "a"] {
        tokio::select! {
            moved = deployment.move_to(cluster) => drop(moved?),
            changed = watch.changed() => panic!("the migration to {cluster} changed the holder: {changed:?}"),
        }
        assert_eq!(name().await?.as_deref(), Some("web-1"), "on {cluster}");
    }
    deployment.stop_before(Step::Open, "b").await?;
    assert_eq!(name().await?.as_deref(), Some("web-1"), "while the slot is open nowhere");
    Ok(())
}
