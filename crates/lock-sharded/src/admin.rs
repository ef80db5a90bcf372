//! Lists lock holders across all clusters.

use lock_core::{
    Error, ErrorKind, Evict, Eviction, HolderPage, Key, LockHolder, Result,
    backend::{BoxFuture, Inspect},
    movable::{ClusterName, Slot},
};

use crate::locker::ShardedBackend;

/// Each cluster applies its own request timeout.
impl Inspect for ShardedBackend {
    fn holder<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Option<LockHolder>>> {
        Box::pin(async {
            // A locker only learns about migrations when it acquires locks.
            let cluster: ClusterName = if self.shared.members.options.is_inspect_only() {
                self.shared.members.map().await?.home(Slot::of(key)).clone()
            } else {
                self.shared.route(Slot::of(key))
            };
            self.shared.members.get(&cluster).await?.locks.holder(key.as_str()).await
        })
    }

    fn holders<'a>(&'a self, after: Option<&'a str>) -> BoxFuture<'a, Result<HolderPage>> {
        self.holders_with_prefix("", after)
    }

    /// Lists the clusters one after another. While a slot is being migrated, its locks are on two clusters and are
    /// listed twice.
    fn holders_with_prefix<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&'a str>,
    ) -> BoxFuture<'a, Result<HolderPage>> {
        Box::pin(async move {
            let (index, after) = after.and_then(|after| after.split_once(' ')).unwrap_or(("0", ""));
            let index = index.parse().unwrap_or(0);
            let names = self.shared.members.names();
            let Some(name) = names.get(index) else { return Ok(HolderPage::default()) };
            let cluster = self.shared.members.get(name).await?.locks;
            let mut page =
                cluster.holders_with_prefix(prefix, Some(after).filter(|after| !after.is_empty())).await?;
            let next_cluster = (index + 1 < names.len()).then(|| format!("{} ", index + 1));
            page.next = page.next.map(|next| format!("{index} {next}")).or(next_cluster);
            Ok(page)
        })
    }

    /// Always fails, because a lock that is being migrated is on two clusters and would survive being broken on one.
    fn evict<'a>(&'a self, _: &'a LockHolder, _: Evict, _: &'a Eviction) -> BoxFuture<'a, Result<bool>> {
        let message = "cannot break a sharded lock; terminate the process that holds it";
        Box::pin(async move { Err(Error::new(ErrorKind::Unsupported, message).without_effect()) })
    }

    fn eviction<'a>(&'a self, _: &'a Key) -> BoxFuture<'a, Result<Option<Eviction>>> {
        Box::pin(async { Ok(None) })
    }
}
