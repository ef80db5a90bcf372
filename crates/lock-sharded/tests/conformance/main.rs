//! The conformance suite over sharded clusters. `LOCK_TEST_SHARDS` selects the backend of the clusters.
//! `LOCK_TEST_SECONDARY` selects one of the [`pairs`] instead.

mod etcd;
mod fixture;
mod pairs;
mod redlock;
#[path = "../servers/mod.rs"]
mod servers;
mod setnx;
mod zk;

use std::{env, process::ExitCode, sync::atomic::Ordering};

use lock_conformance::{agent, run};

use crate::fixture::{MOVED_LOCKS, Sharded};

fn main() -> ExitCode {
    if let Some(pair) = env::var("LOCK_TEST_SECONDARY").ok().filter(|pair| !pair.is_empty()) {
        return pairs::run_pair(&pair);
    }
    let exit_code = run_suite();
    // A filter may select only properties that hold no lock for long.
    let is_whole_suite =
        env::args().skip(1).all(|flag| matches!(&*flag, "--include-ignored" | "--nocapture"));
    if is_whole_suite && env::var_os(agent::ADDRESS).is_none() {
        let moved = MOVED_LOCKS.load(Ordering::Relaxed);
        println!("{moved} locks were migrated while they were held");
        assert!(moved > 0, "the suite must test locks that are being migrated");
    }
    exit_code
}

fn run_suite() -> ExitCode {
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
