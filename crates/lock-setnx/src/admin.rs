//! Who holds a lock on this server, and how a hold is ended from outside.

use lock_core::{
    Error, ErrorKind, Evict, Eviction, HolderPage, Key, LockHolder, Result, backend::InspectAsync,
};
use lock_redis::{
    EVICT, EVICTION_RETENTION, HOLDERS, PUT_INFO, READ, Response, Walk, client_info_keys_in, identify,
    read_holders,
};

use crate::store::SetnxStore;

/// The names in each of which a cluster keeps a part of the locks.
const BUCKETS: usize = 256;

impl SetnxStore {
    async fn holders_in(&self, told: &[String]) -> Result<Vec<LockHolder>> {
        let mut holders = read_holders(told);
        if !holders.is_empty() {
            let cards = client_info_keys_in(&self.prefix, told);
            let names: Vec<_> = cards.iter().map(String::as_str).collect();
            // A user without the right to read many names at once sees holders without names.
            if let Ok(cards) = self.node.run(&READ, &names, &[]).await {
                identify(&mut holders, cards.value);
            }
        }
        Ok(holders)
    }
}

impl InspectAsync for SetnxStore {
    async fn holder(&self, key: &Key) -> Result<Option<LockHolder>> {
        let told: Vec<String> = self.node.run(&HOLDERS, &[self.names(key).lock()], &[]).await?.value;
        Ok(self.holders_in(&told).await?.pop())
    }

    async fn holders(&self, after: Option<&str>) -> Result<HolderPage> {
        InspectAsync::holders_with_prefix(self, "", after).await
    }

    async fn holders_with_prefix(&self, prefix: &str, after: Option<&str>) -> Result<HolderPage> {
        let mut walk = Walk::read(after);
        // The nodes of a cluster are found by the locks that they keep.
        let bucket = self.prefix.bucket_name(walk.server);
        let arguments = [&*self.prefix.locks_starting_with(prefix), &walk.cursor];
        let told: Vec<String> = self.node.run(&HOLDERS, &[&bucket], &arguments).await?.value;
        let [next, run, ..] = told.as_slice() else { return Err(self.not_ours("the response is empty")) };
        let is_known = walk.done.contains(run);
        let holders = if is_known { Vec::new() } else { self.holders_in(&told).await? };
        if is_known || next == "0" {
            walk.done.extend((!is_known).then(|| run.clone()));
            (walk.server, walk.cursor) = (walk.server + 1, "0".to_owned());
        } else {
            walk.cursor.clone_from(next);
        }
        let is_over = walk.server == if self.node.is_one_server() { 1 } else { BUCKETS };
        Ok(HolderPage::new(holders, (!is_over).then(|| walk.to_text())))
    }

    async fn evict(&self, holder: &LockHolder, how: Evict, eviction: &Eviction) -> Result<bool> {
        let names = self.names(&holder.key);
        let (record, text) = (names.eviction(), eviction.to_text());
        let kept: String = EVICTION_RETENTION.as_millis().to_string();
        let ended: Response<u8> = match how {
            // One step, so that the holder finds the record as soon as it notices the eviction.
            Evict::ToldFirst => {
                let nobody: String = holder.placeholder_owner();
                self.node.run(&EVICT, &[names.lock(), &record], &[&holder.id, &nobody, &text, &kept]).await?
            }
            // To everything but its readers, a shared lock is an ordinary lock.
            Evict::AtOnce => {
                self.reservations.watch_after(&names, self.release_as(&holder.key, &holder.id, false)).await?
            }
        };
        if ended.value == 0 && ended.repeated {
            let message = "the connection was interrupted during the eviction; the holder no longer has the \
                           lock, but may have released it first";
            return Err(Error::new(ErrorKind::Unavailable, message).with_server(self.node.server()));
        }
        if ended.value > 0
            && how == Evict::AtOnce
            && let Err(error) =
                self.node.run::<u8>(&PUT_INFO, &[&record], &[&text, &kept, "even if full"]).await
        {
            tracing::warn!(key = ?holder.key, %error, "the lock was broken, but the eviction was not recorded");
        }
        Ok(ended.value > 0)
    }

    async fn eviction(&self, key: &Key) -> Result<Option<Eviction>> {
        let told: Vec<Option<String>> =
            self.node.run(&READ, &[&self.names(key).eviction()], &[]).await?.value;
        Ok(told.into_iter().flatten().next().and_then(|text| Eviction::parse(&text)))
    }
}
