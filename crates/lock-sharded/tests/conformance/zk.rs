//! Runs the suite on ZooKeeper ensembles. Set `LOCK_TEST_ZK` to use an existing ensemble as one of them.

use anyhow::Result;
use lock_sharded::{Key, Slot};
use zookeeper_client::{Client, Error};

use crate::{fixture::ClusterAdmin, servers::Kind};

pub(crate) struct ZkAdmin;

impl ClusterAdmin for ZkAdmin {
    const NAME: &'static str = "sharded over ZooKeepers";
    const KIND: Kind = Kind::Zk;
    const URL_VARIABLES: &'static [&'static str] = &["LOCK_TEST_ZK"];

    async fn entries(servers: &[String], prefix: &str, key: &Key) -> Result<Vec<String>> {
        let encoded = key.percent_encoded(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b'.'));
        let queue = format!("/{prefix}/.slots/{:02x}/{encoded}", Slot::of(key).index());
        let client = Client::connect(&servers.join(",")).await?;
        client.sync("/").await?;
        let mut nodes = match client.list_children(&queue).await {
            Err(Error::NoNode) => return Ok(Vec::new()),
            nodes => nodes?,
        };
        // A node that was migrated from another cluster has no sequence number, and sorts first.
        nodes.sort_by_key(|node| node[32..].strip_prefix('-').map(str::to_owned));
        Ok(nodes.into_iter().map(|node| format!("{queue}/{node}")).collect())
    }

    async fn delete(servers: &[String], entries: &[String]) -> Result<()> {
        let client = Client::connect(&servers.join(",")).await?;
        for entry in entries {
            match client.delete(entry, None).await {
                Ok(()) | Err(Error::NoNode) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}
