//! What a batch does, compared with what its scripts do that run alone.

use anyhow::Result;
use lock_redis::{BatchScripts, Node, Script, redis::Value};
use rand::{RngExt, rngs::StdRng};

use super::together;
use crate::protocol::scripts::now;
use batches::{RandomClaim, Told, compare};

#[path = "../../../../lock-redis/tests/batches/mod.rs"]
mod batches;

const MEMORY: &str = "lock:{redlock}#memory";
const CHANNEL: &str = "lock:#somewhere";

/// A lease in milliseconds that outlasts the test.
const TTL: &str = "3600000";

/// Makes a script whose reservations do not end during the test, and whose waiters come when they say.
fn script(text: &str) -> Script {
    let mut queue = include_str!("../../../scripts/queue.lua").to_owned();
    for (name, value) in [("RESERVATION", "500000"), ("ON_THE_WAY", "1000000")] {
        let [old, new] = [value, "3600000000"].map(|value| format!("local {name} = {value}\n"));
        assert!(queue.contains(&old), "it is somewhere else: {old}");
        queue = queue.replace(&old, &new);
    }
    Script::new(text.replace("-- include queue.lua\n", &queue))
}

#[derive(Clone, Debug)]
struct Claim {
    key: u64,
    lock: String,
    owner: String,
    /// The further arguments of `acquire.lua`.
    arguments: Vec<String>,
}

impl RandomClaim for Claim {
    /// Half of the claims want one of twelve keys, which are held and waited for. The others have keys of their own.
    fn new(rng: &mut StdRng, number: u64) -> Self {
        let key = rng.random_range(0..24);
        let (key, bucket) = if key < 12 { (key, key) } else { (number, number % 3 + 12) };
        let [lock, field] =
            [format!(":{key}"), "#fence".to_owned()].map(|end| format!("lock:{{redlock:{bucket}}}{end}"));
        let word = ["go", "come", "wait", "0", "10000"][rng.random_range(0..5)];
        let token = if key < 12 && rng.random_range(0..8) == 0 { number - 100 } else { number };
        let mut arguments = vec![TTL.to_owned(), word.to_owned(), field, token.to_string()];
        if ["come", "wait"].contains(&word) {
            let (channel, came) = ([CHANNEL, "?"][rng.random_range(0..2)], now() - 90_000_000 + number);
            arguments.extend([String::new(), String::new(), channel.to_owned(), came.to_string()]);
        }
        Self { key, lock, owner: format!("{number:f>32x}"), arguments }
    }

    fn owner(&self) -> &str {
        &self.owner
    }

    /// Where keys share a counter, a batch tells late copies of newer tokens.
    fn may_be_delayed(&self) -> bool {
        self.key < 12
    }

    async fn run(&self, is_acquire: bool, node: &Node, [acquire, release]: &[Script; 2]) -> Told {
        let queue = self.lock.replace("}:", "}#queue:");
        let mut arguments = vec![&*self.owner];
        let answer = if is_acquire {
            arguments.extend(self.arguments.iter().map(String::as_str));
            node.run::<Value>(acquire, &[&self.lock, MEMORY, &queue], &arguments).await
        } else {
            arguments.extend(self.arguments.get(6).map(String::as_str));
            node.run::<Value>(release, &[&self.lock, &queue], &arguments).await
        };
        Ok(answer?.value)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_does_what_its_scripts_do_alone() -> Result<()> {
    let release = script(include_str!("../../../scripts/release.lua"));
    let together =
        BatchScripts { release, ..together(&script(include_str!("../../../scripts/acquire.lua"))) };
    // A server has no vote at first, and loses it now and then.
    let disturb = |round| match round {
        1 => format!("HSET {MEMORY} floor 10001"),
        17 => "SET lock:{redlock:3}:3 another's".to_owned(),
        18 => format!("HSET {MEMORY} forgot since-then"),
        19 => format!("HDEL {MEMORY} forgot"),
        _ => "PING".to_owned(),
    };
    compare(together, disturb, |_, _: Vec<(Claim, Told)>| Ok(())).await
}
