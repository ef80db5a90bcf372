//! What a batch does, compared with what its scripts do that run alone. The locks on Redis include this in their tests.

use std::{fmt::Debug, pin::pin, sync::Arc, time::Duration};

use anyhow::Result;
use futures_util::{FutureExt, future::join_all};
use lock_redis::{BatchScripts, Node, Script, Target, redis::Value};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use test_cluster::Redis;
use tokio::{runtime, task::unconstrained};

/// The answer to a script, whatever the script returns.
pub(crate) type Told = lock_core::Result<Value>;

/// A claim that is made at random.
pub(crate) trait RandomClaim: Clone + Debug {
    /// Makes the claim with this number. Of five digits at most, since longer numbers are taken for times.
    fn new(rng: &mut StdRng, number: u64) -> Self;

    fn owner(&self) -> &str;

    /// Whether the acquire may come once more, after those of later claims.
    fn may_be_delayed(&self) -> bool {
        true
    }

    /// Runs the script that acquires the key, or the one that releases it.
    async fn run(&self, is_acquire: bool, node: &Node, scripts: &[Script; 2]) -> Told;
}

/// Replaces tokens and times, which differ from server to server.
fn without_numbers(text: &str) -> String {
    let chunks = text.as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit());
    let masked = chunks.map(|chunk| if chunk.len() > 5 && chunk[0].is_ascii_digit() { b"#" } else { chunk });
    String::from_utf8_lossy(&masked.collect::<Vec<_>>().concat()).into_owned()
}

fn state(redis: &Redis) -> Result<Vec<(String, String)>> {
    let mut kept = redis.dump()?;
    kept.iter_mut().for_each(|(_, value)| *value = without_numbers(value));
    kept.sort_unstable();
    Ok(kept)
}

/// Sends the same calls to two servers, to one of them in batches, and compares answers and data. Before each of 20
/// rounds both execute the command that `disturb` returns. `hear` checks the answers of a round further.
pub(crate) async fn compare<C: RandomClaim>(
    together: BatchScripts,
    disturb: impl Fn(u64) -> String,
    mut hear: impl FnMut(u64, Vec<(C, Told)>) -> Result<()>,
) -> Result<()> {
    let background = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let servers = [Redis::start()?, Redis::start()?];
    let scripts = [together.acquire.clone(), together.release.clone()];
    let node = |redis: &Redis| {
        let limit = Duration::from_secs(30);
        anyhow::Ok(Node::new(Arc::new(Target::url(&redis.url())?), limit, 2 * limit, background.handle()))
    };
    let (alone, together) = (node(&servers[0])?, node(&servers[1])?.with_batches(together));
    together.connect().await?;
    let (mut rng, mut claims) = (StdRng::seed_from_u64(36), Vec::new());
    // What a server does not know yet is sent again, and comes later than the rest.
    for (node, is_acquire) in [(&alone, true), (&alone, false), (&together, true), (&together, false)] {
        let _ = C::new(&mut StdRng::seed_from_u64(0), 10_000).run(is_acquire, node, &scripts).await?;
    }
    for round in 0..20 {
        let command = disturb(round);
        for server in &servers {
            server.command(&command.split(' ').collect::<Vec<_>>())?;
        }
        // Releases, and acquires that are sent once more, are those of earlier claims. No claim is twice in a batch,
        // whose releases come first.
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
            expected.push(claim.run(*is_acquire, &alone, &scripts).await);
        }
        let running = calls.iter().map(|(is_acquire, claim)| claim.run(*is_acquire, &together, &scripts));
        let mut running = pin!(unconstrained(join_all(running)));
        servers[1].pause()?;
        assert!(running.as_mut().now_or_never().is_none(), "the server is paused");
        servers[1].resume()?;
        let answers = running.await;
        for ((call, expected), answer) in calls.iter().zip(expected).zip(&answers) {
            let (told, wanted) = (format!("{answer:?}"), format!("{expected:?}"));
            assert_eq!(without_numbers(&told), without_numbers(&wanted), "round {round}, {call:?}");
        }
        assert_eq!(state(&servers[0])?, state(&servers[1])?, "round {round}: {calls:?}");
        hear(round, calls.iter().map(|(_, claim)| claim.clone()).zip(answers).collect())?;
    }
    assert!(2 * servers[1].calls("evalsha")? < servers[0].calls("evalsha")?, "they went alone");
    background.shutdown_background();
    Ok(())
}
