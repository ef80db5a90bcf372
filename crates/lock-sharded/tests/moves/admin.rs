//! Listing the locks of a sharded deployment.

use anyhow::Result;
use lock_core::HolderPage;
use lock_sharded::ShardedLocker;

use crate::{
    deployment::{Deployment, HELD, OTHER, options, tests},
    servers::Kind,
};

tests!(an_inspect_only_locker_finds_migrated_locks);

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
