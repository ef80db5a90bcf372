//! Measures how many network round trips a handoff takes, with a delay so long that CPU time hardly counts. The minimum
//! is one: the release travels to the server, and the grant travels back.

use std::{iter, time::Duration};

use anyhow::{Context, Result, ensure};
use futures_util::future::{join_all, try_join_all};
use lock_local::{AnyLocker, LockGuard};
use tokio::{task::JoinSet, time};

use crate::{
    agent::SPARE,
    clock, load, locks,
    overhead::Place,
    results::{Burden, Latency},
    sample::{Record, Sample, Turn},
};

/// The network delay of the `trips` case.
pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(80);

/// Long enough for the previous holder to finish its release and join the queue again.
const HOLD: Duration = Duration::from_millis(250);

/// Few enough that no task waits for two seconds, after which servers stop granting it the key directly.
const TASKS: usize = 5;

/// How many times each task acquires the key.
const TURNS: usize = 3;

/// The keys of this case, which no other case uses.
const KEYS: [usize; 2] = [SPARE + 2, SPARE + 3];

/// The time after which a measurement fails, about ten times what it needs.
const LIMIT: Duration = Duration::from_secs(60);

impl Place<'_> {
    /// Lets tasks take turns on one key with a locker each, while others take turns on a second key with one locker.
    /// The caller adds the [`ROUND_TRIP`].
    pub(crate) fn trips(&self) -> Result<Burden> {
        let (between, within): (f64, f64) = self.runtime.block_on(async {
            let lockers: Vec<AnyLocker> =
                try_join_all((0..=TASKS).map(|_| locks::ours(self.setup, self.urls, locks::TTL))).await?;
            let trips: Result<(f64, f64)> = tokio::try_join!(
                median_trips(lockers[..TASKS].iter(), KEYS[0]),
                median_trips(iter::repeat_n(&lockers[TASKS], TASKS), KEYS[1]),
            );
            join_all(lockers.iter().map(|locks| locks.close())).await;
            trips
        })?;
        let figures: [(&str, Option<f64>); 2] =
            [("round trips between lockers", Some(between)), ("round trips within one locker", Some(within))];
        Ok(self.burden(format!("median handoff among {TASKS} tasks, {ROUND_TRIP:?} away"), figures))
    }
}

/// Runs one task for each of `lockers`. Returns the median time from a call to `release` until the next task has its
/// guard, in round trips.
async fn median_trips(lockers: impl Iterator<Item = &AnyLocker>, key: usize) -> Result<f64> {
    let start: u64 = clock::now();
    let tasks: JoinSet<Result<Vec<Turn>>> =
        lockers.map(|locks| take_turns(locks.clone(), load::name(key))).collect();
    let turns: Vec<Result<Vec<Turn>>> = time::timeout(LIMIT, tasks.join_all())
        .await
        .with_context(|| format!("the tasks did not finish their turns within {LIMIT:?}"))?;
    let turns: Vec<Vec<Turn>> = turns.into_iter().collect::<Result<_>>()?;
    let sample: Sample =
        Record { turns, start, end: clock::now(), cpu: Duration::ZERO, batch: 1, contended: true }.sample();
    ensure!(sample.overlaps == 0, "two clients held the same key concurrently, {} times", sample.overlaps);
    let handoff: Latency = Latency::of(&sample.handover).context("no task had to wait for the key")?;
    Ok(handoff.p50 / 1e6 / ROUND_TRIP.as_secs_f64())
}

async fn take_turns(locks: AnyLocker, key: &'static str) -> Result<Vec<Turn>> {
    let mut turns: Vec<Turn> = Vec::with_capacity(TURNS);
    for _ in 0..TURNS {
        let asked: u64 = clock::now();
        let guard: LockGuard = locks.lock(key).await?;
        let acquired: u64 = clock::now();
        time::sleep(HOLD).await;
        let leaving: u64 = clock::now();
        guard.release().await?;
        turns.push(Turn { asked, acquired, leaving, left: clock::now() });
    }
    Ok(turns)
}
