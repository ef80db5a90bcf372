//! Creates the locker for an agent's backend.

use std::time::Duration;

use lock_any::Address;
use lock_core::{AnyLocker, Options, Result, backend::with_background};
use lock_sharded::{MapSource, ShardedLocker};
use tokio::runtime::Handle;

use crate::{backend::Backend, injected_bugs};

use super::{Rollout, Setup};

pub(super) fn options(setup: &Setup) -> Options {
    let options = Options::default().with_prefix(&setup.prefix).with_ttl(Duration::from_millis(setup.ttl_ms));
    let options = options.with_max_hold(setup.max_hold);
    if setup.is_named { options.with_name("fault-lab") } else { options }
}

/// Connects to the comma-separated URLs in `setup`. For the sharded backend, the URL is the path of the shard map.
pub(super) async fn connect(setup: &Setup) -> Result<AnyLocker> {
    if setup.uses_defaults {
        return connect_with(setup, Options::default()).await;
    }
    // Renewals run on the agent's own runtime, so that starving or shutting down that runtime stops them, just as
    // pausing the process would.
    with_background(Handle::current(), connect_with(setup, options(setup))).await
}

async fn connect_with(setup: &Setup, options: Options) -> Result<AnyLocker> {
    let urls = &setup.urls;
    let scheme = match setup.backend {
        Backend::Minimal { bug, is_injected } => {
            return injected_bugs::connect(bug, is_injected, urls, &options);
        }
        Backend::Sharded => {
            return Ok(ShardedLocker::connect(MapSource::file(urls), options).await?.into());
        }
        Backend::Local => "local:",
        Backend::Redlock => "redlock:",
        Backend::Etcd => "etcd:",
        Backend::Zk => "zk:",
        Backend::Setnx | Backend::Postgres | Backend::Mysql | Backend::Kube | Backend::S3 => "",
    };
    let connect = async |url: &str| Address::new(url)?.connect(options.clone()).await;
    let new = format!("{scheme}{urls}");
    match &setup.rollout {
        Rollout::Old(old) => connect(old).await,
        Rollout::Both(old) => Ok(connect(&new).await?.also_locking(connect(old).await?).into()),
        Rollout::New => connect(&new).await,
    }
}
