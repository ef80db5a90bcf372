//! From the name of a backend to a locker.

use std::time::Duration;

use lock_any::Address;
use lock_core::{AnyLocker, Options, Result, backend::with_background};
use lock_sharded::{MapSource, ShardedLocker};
use tokio::runtime::Handle;

use crate::{backend::Backend, planted};

use super::Setup;

pub(super) fn options(setup: &Setup) -> Options {
    let options = Options::default().with_prefix(&setup.prefix).with_ttl(Duration::from_millis(setup.ttl_ms));
    if setup.is_named { options.with_name("fault-lab") } else { options }
}

/// Connects as `setup` says. Its URLs are separated by commas; that of a lock space is the path of its map.
pub(super) async fn connect(setup: &Setup) -> Result<AnyLocker> {
    // What starves or ends the runtime of an agent stops its renewals too, as a process that is stopped.
    with_background(Handle::current(), async {
        let (options, urls) = (options(setup), &setup.urls);
        let scheme = match setup.backend {
            Backend::Planted { bug, has } => return planted::connect(bug, has, urls, &options),
            Backend::Sharded => {
                return Ok(ShardedLocker::connect(MapSource::file(urls), options).await?.into());
            }
            Backend::Local => "local:",
            Backend::Redlock => "redlock:",
            Backend::Etcd => "etcd:",
            Backend::Zk => "zk:",
            Backend::Setnx | Backend::Postgres | Backend::Kube | Backend::S3 => "",
        };
        Address::new(&format!("{scheme}{urls}"))?.connect(options).await
    })
    .await
}
