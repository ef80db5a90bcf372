//! Checks that a batch behaves like its unbatched scripts.

use std::collections::HashMap;

use anyhow::Result;
use futures_util::future::try_join_all;
use lock_conformance::run_concurrently;
use lock_redis_common::{
    BatchScripts, Node, Purpose, Script,
    redis::{Value, from_redis_value},
};
use rand::{RngExt, rngs::StdRng};
use test_cluster::Redis;
use tokio::runtime::Handle;

use super::batch_scripts;
use crate::protocol::scripts::{ACQUIRE, RELEASE};
use batches::{RandomClaim, ScriptResult, compare};

#[path = "../../../../shared/lock-redis-common/tests/batches/mod.rs"]
mod batches;

/// A lease and a reservation that outlast the test.
const LONG_TTL: &str = "3600000";

/// Returns a copy of `script` whose reservations don't expire during the test.
fn with_long_reservations(script: &Script) -> Script {
    let source = script.source().replace("RESERVATION = 500\n", &format!("RESERVATION = {LONG_TTL}\n"));
    assert!(source.contains(LONG_TTL), "the script no longer defines RESERVATION as expected");
    Script::new(source)
}

#[derive(Clone, Debug)]
struct Claim {
    key: u64,
    owner: String,
    /// What follows the owner ID in the queue.
    queue_suffix: &'static str,
}

impl Claim {
    fn bucket(&self) -> u64 {
        if self.key < 12 { self.key % 3 } else { self.key % 5 + 2 }
    }
}

impl RandomClaim for Claim {
    /// Half of the claims contend for twelve keys. The others each have their own key, usually with a fence counter
    /// that has no marks.
    fn new(rng: &mut StdRng, number: u64) -> Self {
        let key = rng.random_range(0..24);
        let queue_suffix = ["", "?", "!lock:#somewhere"][rng.random_range(0..3)];
        Self { key: if key < 12 { key } else { number }, owner: format!("{number:f>32x}"), queue_suffix }
    }

    fn owner(&self) -> &str {
        &self.owner
    }

    async fn run(&self, is_acquire: bool, node: &Node, [acquire, release]: &[Script; 2]) -> ScriptResult {
        let name = |kind: &str| format!("lock:{{0{}}}{kind}", self.bucket());
        let lock = name(&format!(":{}", self.key));
        let queue = name(&format!("#queue:{}", self.key));
        let response = if is_acquire {
            let arguments = [&*self.owner, LONG_TTL, self.queue_suffix, "!lock:#somewhere"];
            node.run::<Value>(acquire, &[&lock, &name("#fence"), &queue], &arguments).await
        } else {
            node.run::<Value>(release, &[&lock, &queue], &[&self.owner]).await
        };
        Ok(response?.value)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_behaves_like_unbatched_scripts() -> Result<()> {
    let release = with_long_reservations(&RELEASE);
    let batch_scripts = BatchScripts { release, ..batch_scripts(&with_long_reservations(&ACQUIRE)) };
    // Simulates interference from other applications.
    let disturb = |round| match round {
        9 => "SET lock:{00}:6 another's".to_owned(),
        14 => "DEL lock:{00}:6".to_owned(),
        17 => "DEL lock:{03}#fence".to_owned(),
        _ => "PING".to_owned(),
    };
    let mut granted = HashMap::new();
    let mut newest = 0;
    compare(batch_scripts, disturb, |round, responses: Vec<(Claim, ScriptResult)>| {
        let before = newest;
        for (claim, response) in responses {
            let Ok(token @ Value::BulkString(_)) = response else { continue };
            let token: u64 = from_redis_value(token)?;
            let owner = granted.entry((claim.key, token)).or_insert_with(|| {
                assert!(token > before, "round {round}: a token is not newer than those before");
                claim.owner.clone()
            });
            assert_eq!(*owner, claim.owner, "round {round}: two holds of a key have the same token");
            newest = newest.max(token);
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_with_too_many_arguments_are_sent_unbatched() -> Result<()> {
    let redis = Redis::start()?;
    let script = Script::new("return #ARGV").gated(Purpose::Grant);
    let node = batches::node(&redis, &Handle::current())?.with_batches(batch_scripts(&script));
    node.connect().await?;
    let requests = try_join_all((0..20).map(|_| node.run::<usize>(&script, &["a", "b", "c"], &["x"; 10])));
    for response in run_concurrently(|| redis.pause(), || redis.resume(), requests).await?? {
        assert_eq!(response.value, 10);
    }
    Ok(())
}
