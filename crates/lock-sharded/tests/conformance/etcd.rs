//! Runs the suite on etcd clusters. Set `LOCK_TEST_ETCD` and `LOCK_TEST_SECOND_ETCD` to use existing ones.

use anyhow::Result;
use lock_etcd::etcd_client::{Client, GetOptions, SortOrder, SortTarget};
use lock_sharded::{Key, Slot};

use crate::{fixture::ClusterAdmin, servers::Kind};

pub(crate) struct EtcdAdmin;

impl ClusterAdmin for EtcdAdmin {
    const NAME: &'static str = "sharded over etcds";
    const KIND: Kind = Kind::Etcd;
    /// Each test that stops servers starts two of its own, and a mover that keeps both busy.
    const CONCURRENCY: usize = 5;
    const URL_VARIABLES: &'static [&'static str] = &["LOCK_TEST_ETCD", "LOCK_TEST_SECOND_ETCD"];

    async fn entries(servers: &[String], prefix: &str, key: &Key) -> Result<Vec<String>> {
        let encoded = key.percent_encoded(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b':'));
        let queue = format!("{prefix}/{:02x}/{encoded}:", Slot::of(key).index());
        let in_order = GetOptions::new().with_prefix().with_keys_only();
        let in_order = in_order.with_sort(SortTarget::Create, SortOrder::Ascend);
        let mut client = Client::connect(&servers[..1], None).await?;
        let response = client.get(queue, Some(in_order)).await?;
        Ok(response.kvs().iter().map(|pair| String::from_utf8_lossy(pair.key()).into_owned()).collect())
    }

    async fn delete(servers: &[String], entries: &[String]) -> Result<()> {
        let mut client = Client::connect(&servers[..1], None).await?;
        for entry in entries {
            client.delete(entry.as_str(), None).await?;
        }
        Ok(())
    }
}
