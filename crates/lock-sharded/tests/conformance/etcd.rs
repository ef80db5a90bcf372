//! The suite over clusters of etcd: its own, or those at `LOCK_TEST_ETCD` and `LOCK_TEST_SECOND_ETCD`.

use anyhow::Result;
use lock_etcd::etcd_client::{Client, GetOptions, SortOrder, SortTarget};
use lock_sharded::{Key, Slot};

use crate::{fixture::Operator, servers::Kind};

pub(crate) struct OfEtcd;

impl Operator for OfEtcd {
    const NAME: &'static str = "sharded over etcds";
    const KIND: Kind = Kind::Etcd;
    /// Each property that stops servers brings two of its own, and a mover that keeps both busy.
    const CONCURRENCY: usize = 5;
    const GIVEN: &'static [&'static str] = &["LOCK_TEST_ETCD", "LOCK_TEST_SECOND_ETCD"];

    async fn places(servers: &[String], prefix: &str, key: &Key) -> Result<Vec<String>> {
        let encoded = key.percent_encoded(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b':'));
        let queue = format!("{prefix}/{:02x}/{encoded}:", Slot::of(key).index());
        let in_order = GetOptions::new().with_prefix().with_keys_only();
        let in_order = in_order.with_sort(SortTarget::Create, SortOrder::Ascend);
        let mut operator = Client::connect(&servers[..1], None).await?;
        let found = operator.get(queue, Some(in_order)).await?;
        Ok(found.kvs().iter().map(|pair| String::from_utf8_lossy(pair.key()).into_owned()).collect())
    }

    async fn delete(servers: &[String], places: &[String]) -> Result<()> {
        let mut operator = Client::connect(&servers[..1], None).await?;
        for place in places {
            operator.delete(place.as_str(), None).await?;
        }
        Ok(())
    }
}
