//! Lists holders and breaks locks.

use lock_core::{
    Error, ErrorKind, Evict, Eviction, HolderPage, Key, LockHolder, Result,
    backend::{EVICTION_RETENTION, InspectAsync},
};
use lock_redis::{
    EVICT, HOLDERS, PUT_INFO, READ, Response, Walk, client_info_keys_in, identify, read_holders,
};

use crate::{error, store::SetnxStore};

/// The number of buckets over which the locks are spread. On Redis Cluster, each bucket is stored on one node.
const BUCKETS: usize = 256;

impl SetnxStore {
    async fn holders_in(&self, response: &[String]) -> Result<Vec<LockHolder>> {
        let mut holders = read_holders(response);
        if !holders.is_empty() {
            let keys = client_info_keys_in(&self.prefix, response);
            let names: Vec<_> = keys.iter().map(String::as_str).collect();
            // If the user isn't allowed to run `MGET`, the holders are listed without their client info.
            if let Ok(client_info) = self.node.run(&READ, &names, &[]).await {
                identify(&mut holders, client_info.value);
            }
        }
        Ok(holders)
    }
}

impl InspectAsync for SetnxStore {
    async fn holder(&self, key: &Key) -> Result<Option<LockHolder>> {
        let response: Vec<String> = self.node.run(&HOLDERS, &[self.names(key).lock()], &[]).await?.value;
        Ok(self.holders_in(&response).await?.pop())
    }

    async fn holders(&self, after: Option<&str>) -> Result<HolderPage> {
        InspectAsync::holders_with_prefix(self, "", after).await
    }

    async fn holders_with_prefix(&self, prefix: &str, after: Option<&str>) -> Result<HolderPage> {
        let mut walk = Walk::read(after);
        // Redis Cluster routes a request by its keys, so visiting every bucket reaches every node that has locks.
        let bucket = self.prefix.bucket_name(walk.server);
        let arguments = [&*self.prefix.locks_starting_with(prefix), &walk.cursor];
        let response: Vec<String> = self.node.run(&HOLDERS, &[&bucket], &arguments).await?.value;
        let [next, run, ..] = response.as_slice() else {
            return Err(error::unexpected_response(self.node.server(), "the response is empty"));
        };
        let is_scanned = walk.done.contains(run);
        let holders = if is_scanned { Vec::new() } else { self.holders_in(&response).await? };
        if is_scanned || next == "0" {
            walk.done.extend((!is_scanned).then(|| run.clone()));
            (walk.server, walk.cursor) = (walk.server + 1, "0".to_owned());
        } else {
            walk.cursor.clone_from(next);
        }
        let is_complete = walk.server == if self.node.is_one_server() { 1 } else { BUCKETS };
        Ok(HolderPage::new(holders, (!is_complete).then(|| walk.to_text())))
    }

    async fn evict(&self, holder: &LockHolder, how: Evict, eviction: &Eviction) -> Result<bool> {
        let names = self.names(&holder.key);
        let record = names.eviction();
        let text = eviction.to_text();
        let retention = EVICTION_RETENTION.as_millis().to_string();
        let response: Response<u8> = match how {
            // A single script, so that the holder finds the record as soon as it detects the eviction.
            Evict::ToldFirst => {
                let placeholder = holder.placeholder_owner();
                self.node
                    .run(&EVICT, &[names.lock(), &record], &[&holder.id, &placeholder, &text, &retention])
                    .await?
            }
            // To everything but its readers, a shared lock is an ordinary lock.
            Evict::AtOnce => {
                self.reservations.watch_after(&names, self.release_as(&holder.key, &holder.id, false)).await?
            }
        };
        if response.value == 0 && response.repeated {
            let message = "the connection was interrupted during the eviction; the holder no longer has the \
                           lock, but may have released it first";
            return Err(Error::new(ErrorKind::Unavailable, message).with_server(self.node.server()));
        }
        if response.value > 0
            && how == Evict::AtOnce
            && let Err(error) =
                self.node.run::<u8>(&PUT_INFO, &[&record], &[&text, &retention, "even if full"]).await
        {
            tracing::warn!(key = ?holder.key, %error, "the lock was broken, but the eviction was not recorded");
        }
        Ok(response.value > 0)
    }

    async fn eviction(&self, key: &Key) -> Result<Option<Eviction>> {
        let response: Vec<Option<String>> =
            self.node.run(&READ, &[&self.names(key).eviction()], &[]).await?.value;
        Ok(response.into_iter().flatten().next().and_then(|text| Eviction::parse(&text)))
    }
}
