//! The `cold` case: what new connections cost, as short-lived processes and serverless functions have them.

use std::time::Instant;

use anyhow::Result;
use futures_util::future::{join_all, try_join_all};
use lock_local::AnyLocker;

use crate::{
    agent::SPARE_KEY,
    load, locks,
    overhead::Testbed,
    results::{Measurement, Quartiles},
    setup::TTL,
};

const LOCKERS: usize = 64;

/// The key of this case, which no other case uses.
const KEY: usize = SPARE_KEY + 4;

/// How often each locker has had the key when its cycle counts as warm.
const WARM_AFTER: usize = 8;

pub(crate) const METRICS: [&str; 3] = ["ms to connect", "ms for the first cycles", "ms for warm cycles"];

impl Testbed<'_> {
    /// Lets new lockers connect concurrently, and then all acquire one key once. Reports the medians of `rounds`.
    pub(crate) fn cold_start(&self, rounds: usize) -> Result<Measurement> {
        let mut samples: Vec<[f64; 3]> = Vec::new();
        for _ in 0..rounds {
            samples.push(self.runtime.block_on(self.start_lockers())?);
            self.servers.await_disconnects();
        }
        let metrics = [0, 1, 2].map(|column| {
            let times: Vec<f64> = samples.iter().map(|sample| sample[column]).collect();
            (METRICS[column], Quartiles::of(&times).map(|quartiles| quartiles.median))
        });
        Ok(self.measurement(format!("cold start of {LOCKERS} lockers on one key"), metrics))
    }

    async fn start_lockers(&self) -> Result<[f64; 3]> {
        let start = Instant::now();
        let lockers: Vec<AnyLocker> =
            try_join_all((0..LOCKERS).map(|_| locks::ours(self.setup, self.urls, TTL))).await?;
        let mut times = vec![start.elapsed()];
        for _ in 0..=WARM_AFTER {
            let start = Instant::now();
            let cycle = async |locks: &AnyLocker| locks.lock(load::key_name(KEY)).await?.release().await;
            try_join_all(lockers.iter().map(cycle)).await?;
            times.push(start.elapsed());
        }
        join_all(lockers.iter().map(|locks| locks.close())).await;
        Ok([times[0], times[1], times[1 + WARM_AFTER]].map(|time| time.as_secs_f64() * 1e3))
    }
}
