//! Checks that a batch behaves like its unbatched scripts. Both Redis backends include this file in their tests.

use std::{fmt::Debug, pin::pin, sync::Arc, time::Duration};

use anyhow::Result;
use futures_util::{FutureExt, future::join_all};
use lock_redis_common::{BatchScripts, Gate, Node, Purpose, Script, Target, redis::Value};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use test_cluster::Redis;
use tokio::{runtime, task::unconstrained};

/// The result of any script.
pub(crate) type ScriptResult = lock_core::Result<Value>;

/// A randomly generated claim.
pub(crate) trait RandomClaim: Clone + Debug {
    /// Creates a claim. `number` must have at most five digits, because longer numbers are masked as timestamps.
    fn new(rng: &mut StdRng, number: u64) -> Self;

    fn owner(&self) -> &str;

    /// Returns whether the acquire may be sent again, after the acquires of later claims.
    fn may_be_delayed(&self) -> bool {
        true
    }

    /// Runs the script that acquires the key, or the one that releases it.
    async fn run(&self, is_acquire: bool, node: &Node, scripts: &[Script; 2]) -> ScriptResult;
}

/// Replaces tokens and times, which differ from server to server.
fn without_numbers(text: &str) -> String {
    let chunks = text.as_bytes().chunk_by(|byte, next| byte.is_ascii_digit() == next.is_ascii_digit());
    let masked = chunks.map(|chunk| if chunk.len() > 5 && chunk[0].is_ascii_digit() { b"#" } else { chunk });
    String::from_utf8_lossy(&masked.collect::<Vec<_>>().concat()).into_owned()
}

/// Returns a node with a gate, which batches require.
pub(crate) fn node(redis: &Redis, background: &runtime::Handle) -> Result<Node> {
    let (target, limit) = (Target::url(&redis.url())?, Duration::from_secs(30));
    let gate = Gate::new(&target, &lock_core::Options::default())?;
    Ok(Node::new(Arc::new(target), limit, 2 * limit, background).with_gate(gate))
}

fn state(redis: &Redis) -> Result<Vec<(String, String)>> {
    let mut entries = redis.dump()?;
    entries.retain(|(name, _)| !name.ends_with("#server") && !name.contains("#open:"));
    entries.iter_mut().for_each(|(_, value)| *value = without_numbers(value));
    entries.sort_unstable();
    Ok(entries)
}

/// Sends the same calls to two servers, batched and unbatched, and compares their responses and data. Before each of 20
/// rounds, both execute the command that `disturb` returns. `check` can make further assertions about each round.
pub(crate) async fn compare<C: RandomClaim>(
    batch: BatchScripts,
    disturb: impl Fn(u64) -> String,
    mut check: impl FnMut(u64, Vec<(C, ScriptResult)>) -> Result<()>,
) -> Result<()> {
    let background = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let servers = [Redis::start()?, Redis::start()?];
    let batch = BatchScripts { acquire: batch.acquire.gated(Purpose::Grant), ..batch };
    let scripts = [batch.acquire.clone(), batch.release.clone()];
    let unbatched = node(&servers[0], background.handle())?;
    let batched = node(&servers[1], background.handle())?.with_batches(batch);
    batched.connect().await?;
    let mut rng = StdRng::seed_from_u64(36);
    let mut claims = Vec::new();
    // Load the scripts first. A call to an unknown script is retried, which would change the order.
    for (node, is_acquire) in [(&unbatched, true), (&unbatched, false), (&batched, true), (&batched, false)] {
        let _ = C::new(&mut StdRng::seed_from_u64(0), 10_000).run(is_acquire, node, &scripts).await?;
    }
    for round in 0..20 {
        let command = disturb(round);
        for server in &servers {
            server.command(&command.split(' ').collect::<Vec<_>>())?;
        }
        // Releases and repeated acquires reuse earlier claims. A claim appears at most once per batch, because a batch
        // runs its releases first.
        let releases = if claims.is_empty() { 0 } else { rng.random_range(0..30) };
        let mut calls: Vec<(bool, C)> = Vec::new();
        for number in 0..50 {
            let earlier = claims.get(rng.random_range(0..=claims.len())).cloned();
            let earlier =
                earlier.filter(|claim: &C| number < releases || number % 8 == 0 && claim.may_be_delayed());
            match earlier.filter(|claim| calls.iter().all(|(_, other)| other.owner() != claim.owner())) {
                Some(claim) => calls.push((number >= releases, claim)),
                None => calls.push((true, C::new(&mut rng, 10_200 + 50 * round + number))),
            }
        }
        calls.sort_by_key(|(is_acquire, _)| *is_acquire);
        claims.extend(calls.iter().map(|(_, claim)| claim.clone()));
        let mut expected = Vec::new();
        for (is_acquire, claim) in &calls {
            expected.push(claim.run(*is_acquire, &unbatched, &scripts).await);
        }
        let requests = calls.iter().map(|(is_acquire, claim)| claim.run(*is_acquire, &batched, &scripts));
        let mut requests = pin!(unconstrained(join_all(requests)));
        servers[1].pause()?;
        assert!(requests.as_mut().now_or_never().is_none(), "the server is paused");
        servers[1].resume()?;
        let responses = requests.await;
        for ((call, expected), response) in calls.iter().zip(expected).zip(&responses) {
            let actual = format!("{response:?}");
            let expected = format!("{expected:?}");
            assert_eq!(without_numbers(&actual), without_numbers(&expected), "round {round}, {call:?}");
        }
        assert_eq!(state(&servers[0])?, state(&servers[1])?, "round {round}: {calls:?}");
        check(round, calls.iter().map(|(_, claim)| claim.clone()).zip(responses).collect())?;
    }
    assert!(2 * servers[1].calls("evalsha")? < servers[0].calls("evalsha")?, "the calls were not batched");
    background.shutdown_background();
    Ok(())
}
