//! Runs the suite on clusters that each consist of a single Redis server.

use anyhow::{Context, Result};
use lock_sharded::{Key, Slot};
use test_cluster::given;

use crate::{fixture::ClusterAdmin, servers::Kind};

pub(crate) struct RedisAdmin;

impl ClusterAdmin for RedisAdmin {
    const NAME: &'static str = "sharded over Redis";
    const KIND: Kind = Kind::Redis;

    /// Returns one entry for the lock and one for each waiter.
    async fn entries(servers: &[String], prefix: &str, key: &Key) -> Result<Vec<String>> {
        let encoded =
            key.percent_encoded(|byte| byte.is_ascii_graphic() && !matches!(byte, b'{' | b'}' | b'%'));
        let slot = format!("{prefix}:{{slot:{:02x}}}", Slot::of(key).index());
        let lock = format!("{slot}:{encoded}");
        let queue = format!("{slot}#queue:{encoded}");
        let count =
            |command: &[&str]| given::redis(&servers[0], command)?.as_int().context("expected an integer");
        let held = (0..count(&["EXISTS", &lock])?).map(|_| lock.clone());
        Ok(held.chain((0..count(&["ZCARD", &queue])?).map(|_| queue.clone())).collect())
    }

    async fn delete(servers: &[String], entries: &[String]) -> Result<()> {
        entries.iter().try_for_each(|entry| given::redis(&servers[0], &["DEL", entry]).map(drop))
    }
}
