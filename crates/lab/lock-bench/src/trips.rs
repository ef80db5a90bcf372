//! Measures how many network round trips a handoff takes, with a delay so long that CPU time hardly counts. The minimum
//! is one: the release travels to the server, and the grant travels back.

use std::{iter, time::Duration};

use anyhow::{Context, Result, ensure};
use futures_util::future::{join_all, try_join_all};
use lock_local::AnyLocker;
use tokio::{task::JoinSet, time};

use crate::{
    agent::SPARE_KEY,
    clock, load, locks,
    overhead::Testbed,
    results::{Latency, Measurement},
    sample::{Record, Timing},
    setup::TTL,
};

/// The network delay of the `trips` case.
pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(80);

/// Long enough for the previous holder to finish its release and join the queue again.
const HOLD: Duration = Duration::from_millis(250);

/// Few enough that no task waits for two seconds, after which servers stop granting it the key directly.
const TASKS: usize = 5;

/// How many times each task acquires the key.
const CYCLES: usize = 3;

/// The keys of this case, which no other case uses.
const KEYS: [usize; 2] = [SPARE_KEY + 2, SPARE_KEY + 3];

/// The time after which a measurement fails, about ten times what it needs.
const TIMEOUT: Duration = Duration::from_secs(60);

impl Testbed<'_> {
    /// Lets tasks take turns on one key with a locker each, while others take turns on a second key with one locker.
    /// The caller adds the [`ROUND_TRIP`].
    pub(crate) fn trips(&self) -> Result<Measurement> {
        let (between, within): (f64, f64) = self.runtime.block_on(async {
            let lockers: Vec<AnyLocker> =
                try_join_all((0..=TASKS).map(|_| locks::ours(self.setup, self.urls, TTL))).await?;
            let trips: Result<(f64, f64)> = tokio::try_join!(
                median_trips(lockers[..TASKS].iter(), KEYS[0]),
                median_trips(iter::repeat_n(&lockers[TASKS], TASKS), KEYS[1]),
            );
            join_all(lockers.iter().map(|locks| locks.close())).await;
            trips
        })?;
        let metrics =
            [("round trips between lockers", Some(between)), ("round trips within one locker", Some(within))];
        Ok(self.measurement(format!("median handoff among {TASKS} tasks, {ROUND_TRIP:?} away"), metrics))
    }
}

/// Runs one task for each of `lockers`. Returns the median time from a call to `release` until the next task has its
/// guard, in round trips.
async fn median_trips(lockers: impl Iterator<Item = &AnyLocker>, key: usize) -> Result<f64> {
    let start = clock::now();
    let tasks: JoinSet<Result<Vec<Timing>>> =
        lockers.map(|locks| run_task(locks.clone(), load::key_name(key))).collect();
    let timings: Vec<Result<Vec<Timing>>> = time::timeout(TIMEOUT, tasks.join_all())
        .await
        .with_context(|| format!("the tasks did not finish their turns within {TIMEOUT:?}"))?;
    let timings: Vec<Vec<Timing>> = timings.into_iter().collect::<Result<_>>()?;
    let sample =
        Record { timings, start, end: clock::now(), cpu: Duration::ZERO, batch: 1, contended: true }.sample();
    ensure!(sample.overlaps == 0, "two clients held the same key concurrently, {} times", sample.overlaps);
    let handoff = Latency::of(&sample.handoff).context("no task had to wait for the key")?;
    Ok(handoff.p50 / 1e6 / ROUND_TRIP.as_secs_f64())
}

async fn run_task(locks: AnyLocker, key: &'static str) -> Result<Vec<Timing>> {
    let mut timings: Vec<Timing> = Vec::with_capacity(CYCLES);
    for _ in 0..CYCLES {
        let acquire_started = clock::now();
        let guard = locks.lock(key).await?;
        let acquired = clock::now();
        time::sleep(HOLD).await;
        let release_started = clock::now();
        guard.release().await?;
        timings.push(Timing { acquire_started, acquired, release_started, released: clock::now() });
    }
    Ok(timings)
}
