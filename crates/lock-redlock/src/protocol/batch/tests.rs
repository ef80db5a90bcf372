//! Checks that a batch has the same effect as running its scripts one by one.

use anyhow::Result;
use lock_redis_common::{BatchScripts, Node, Script, expand_includes, redis::Value};
use rand::{RngExt, rngs::StdRng};

use super::batch_scripts;
use crate::protocol::scripts::now;
use batches::{RandomClaim, ScriptResult, compare};

#[path = "../../../../shared/lock-redis-common/tests/batches/mod.rs"]
mod batches;

const METADATA: &str = "lock:{redlock}#memory";
const CHANNEL: &str = "lock:#somewhere";

/// A lease in milliseconds that outlasts the test.
const TTL: &str = "3600000";

/// Creates a script whose reservations outlast the test, and which doesn't clamp the waiters' arrival times.
fn script(text: &str) -> Script {
    let mut queue = include_str!("../../../scripts/queue.lua").to_owned();
    for (name, value) in [("RESERVATION", "500000"), ("MAX_TRANSIT_TIME", "1000000")] {
        let [old, new] = [value, "3600000000"].map(|value| format!("local {name} = {value}\n"));
        assert!(queue.contains(&old), "queue.lua no longer contains: {old}");
        queue = queue.replace(&old, &new);
    }
    Script::new(expand_includes(text, &[("queue.lua", &queue)]))
}

#[derive(Clone, Debug)]
struct Claim {
    key: u64,
    lock: String,
    owner: String,
    /// The arguments of `acquire.lua` after the owner ID.
    arguments: Vec<String>,
}

impl RandomClaim for Claim {
    /// Half of the claims contend for one of twelve keys. Each of the others has its own key.
    fn new(rng: &mut StdRng, number: u64) -> Self {
        let key = rng.random_range(0..24);
        let (key, bucket) = if key < 12 { (key, key) } else { (number, number % 3 + 12) };
        let [lock, field] = [format!(":{key}"), "#fence".to_owned()]
            .map(|suffix| format!("lock:{{redlock:{bucket}}}{suffix}"));
        let on_busy = ["go", "come", "wait", "0", "10000"][rng.random_range(0..5)];
        let token = if key < 12 && rng.random_range(0..8) == 0 { number - 100 } else { number };
        let mut arguments = vec![TTL.to_owned(), on_busy.to_owned(), field, token.to_string()];
        if ["come", "wait"].contains(&on_busy) {
            let channel = [CHANNEL, "?"][rng.random_range(0..2)];
            let arrival = now() - 90_000_000 + number;
            arguments.extend([String::new(), String::new(), channel.to_owned(), arrival.to_string()]);
        }
        Self { key, lock, owner: format!("{number:f>32x}"), arguments }
    }

    fn owner(&self) -> &str {
        &self.owner
    }

    /// Excludes the keys that share a counter, for which a batch would return a newer token to a delayed request.
    fn may_be_delayed(&self) -> bool {
        self.key < 12
    }

    async fn run(&self, is_acquire: bool, node: &Node, [acquire, release]: &[Script; 2]) -> ScriptResult {
        let queue = self.lock.replace("}:", "}#queue:");
        let mut arguments = vec![&*self.owner];
        let response = if is_acquire {
            arguments.extend(self.arguments.iter().map(String::as_str));
            node.run::<Value>(acquire, &[&self.lock, METADATA, &queue], &arguments).await
        } else {
            arguments.extend(self.arguments.get(6).map(String::as_str));
            node.run::<Value>(release, &[&self.lock, &queue], &arguments).await
        };
        Ok(response?.value)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batched_and_unbatched_requests_are_equivalent() -> Result<()> {
    let release = script(include_str!("../../../scripts/release.lua"));
    let scripts =
        BatchScripts { release, ..batch_scripts(&script(include_str!("../../../scripts/acquire.lua"))) };
    // The server starts without metadata, and later loses its vote for one round.
    let disturb = |round| match round {
        1 => format!("HSET {METADATA} floor 10001"),
        17 => "SET lock:{redlock:3}:3 another's".to_owned(),
        18 => format!("HSET {METADATA} forgot since-then"),
        19 => format!("HDEL {METADATA} forgot"),
        _ => "PING".to_owned(),
    };
    compare(scripts, disturb, |_, _: Vec<(Claim, ScriptResult)>| Ok(())).await
}
