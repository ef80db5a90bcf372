//! The conformance suite over sharded clusters. `LOCK_TEST_SHARDS` selects the backend of the clusters.

mod etcd;
mod fixture;
mod redlock;
#[path = "../servers/mod.rs"]
mod servers;
mod setnx;
mod zk;

use std::{env, process::ExitCode};

use lock_conformance::run;

use crate::fixture::Sharded;

fn main() -> ExitCode {
    match env::var("LOCK_TEST_SHARDS").unwrap_or_default().as_str() {
        "" | "setnx" => run::<Sharded<setnx::RedisAdmin>>(),
        "etcd" => run::<Sharded<etcd::EtcdAdmin>>(),
        "zk" => run::<Sharded<zk::ZkAdmin>>(),
        "redlock" => run::<Sharded<redlock::RedlockAdmin>>(),
        other => {
            eprintln!("LOCK_TEST_SHARDS must be setnx, etcd, zk or redlock, not {other:?}");
            ExitCode::FAILURE
        }
    }
}
