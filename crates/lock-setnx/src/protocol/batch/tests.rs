//! What a batch does, compared with what its scripts do that run alone.

use std::collections::HashMap;

use anyhow::Result;
use lock_redis::{
    BatchScripts, Node, Script,
    redis::{Value, from_redis_value},
};
use rand::{RngExt, rngs::StdRng};

use super::together;
use batches::{RandomClaim, Told, compare};

#[path = "../../../../lock-redis/tests/batches/mod.rs"]
mod batches;

/// A lease and a reservation that outlast the test.
const LONG: &str = "3600000";

/// Makes a script whose reservations do not end during the test.
fn script(text: &str) -> Script {
    let queue = include_str!("../../../scripts/queue.lua");
    let queue = queue.replace("RESERVATION = 500\n", &format!("RESERVATION = {LONG}\n"));
    assert!(queue.contains(LONG), "the reservation is somewhere else");
    crate::protocol::scripts::script(&text.replace("-- include queue.lua\n", &queue))
}

#[derive(Clone, Debug)]
struct Claim {
    key: u64,
    owner: String,
    /// What follows the owner id in the queue.
    place: &'static str,
}

impl Claim {
    fn bucket(&self) -> u64 {
        if self.key < 12 { self.key % 3 } else { self.key % 5 + 2 }
    }
}

impl RandomClaim for Claim {
    /// Half of the claims want one of twelve keys, which are held and waited for. The others have keys of their own,
    /// most with a fence counter that nobody has marked.
    fn new(rng: &mut StdRng, number: u64) -> Self {
        let key = rng.random_range(0..24);
        let place = ["", "?", "!lock:#somewhere"][rng.random_range(0..3)];
        Self { key: if key < 12 { key } else { number }, owner: format!("{number:f>32x}"), place }
    }

    fn owner(&self) -> &str {
        &self.owner
    }

    async fn run(&self, is_acquire: bool, node: &Node, [acquire, release]: &[Script; 2]) -> Told {
        let name = |kind: &str| format!("lock:{{0{}}}{kind}", self.bucket());
        let (lock, queue) = (name(&format!(":{}", self.key)), name(&format!("#queue:{}", self.key)));
        let answer = if is_acquire {
            let arguments = [&*self.owner, LONG, self.place, "!lock:#somewhere"];
            node.run::<Value>(acquire, &[&lock, &name("#fence"), &queue], &arguments).await
        } else {
            node.run::<Value>(release, &[&lock, &queue], &[&self.owner]).await
        };
        Ok(answer?.value)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_does_what_its_scripts_do_alone() -> Result<()> {
    let release = script(include_str!("../../../scripts/release.lua"));
    let together =
        BatchScripts { release, ..together(&script(include_str!("../../../scripts/acquire.lua"))) };
    // What other programs may do.
    let disturb = |round| match round {
        9 => "SET lock:{00}:6 another's".to_owned(),
        14 => "DEL lock:{00}:6".to_owned(),
        17 => "DEL lock:{03}#fence".to_owned(),
        _ => "PING".to_owned(),
    };
    let (mut granted, mut newest) = (HashMap::new(), 0);
    compare(together, disturb, |round, answers: Vec<(Claim, Told)>| {
        let before = newest;
        for (claim, answer) in answers {
            let Ok(token @ Value::BulkString(_)) = answer else { continue };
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
