//! An application that makes the common calls on every server backend. It is compiled, but never run.

use std::{pin::Pin, time::Duration};

use lock_core::{Locker, Options, Result, Run, backend::WaitingBackend};

async fn call<B: WaitingBackend>(locks: &Locker<B>) -> Result<()> {
    locks.with_lock("a", async |guard| guard.verify().await).await?;
    locks.lock_timeout("a", Duration::MAX).await?.release().await?;
    locks.lead("a", async |_| {}).await?;
    let _ = (locks.try_lock("a").await, locks.lock_shared("a").await, locks.try_lock_shared("a").await);
    let _ = (locks.lock_all(["a", "b"]).await, locks.permits("a", 2).acquire().await);
    let _ = (locks.once("a", &Run::named("a")).await, locks.holder("a").await);
    locks.close().await;
    Ok(())
}

pub fn application(url: &str, map: lock_sharded::ShardMap) -> Pin<Box<dyn Future<Output = Result<()>> + '_>> {
    let options = Options::default;
    Box::pin(async move {
        call(&*lock_etcd::EtcdLocker::connect(url, options()).await?).await?;
        call(&*lock_kube::KubeLocker::connect(url, options()).await?).await?;
        call(&*lock_mysql::MysqlLocker::connect(url, options()).await?).await?;
        call(&*lock_object::ObjectLocker::connect(url, options()).await?).await?;
        call(&*lock_postgres::PostgresLocker::connect(url, options()).await?).await?;
        call(&*lock_redlock::RedlockLocker::connect([url], options()).await?).await?;
        call(&*lock_setnx::SetnxLocker::connect(url, options()).await?).await?;
        call(&*lock_sharded::ShardedLocker::connect(map, options()).await?).await?;
        call(&*lock_zk::ZkLocker::connect(url, options()).await?).await?;
        call(&*lock_any::Address::new(url)?.connect(options()).await?).await
    })
}
