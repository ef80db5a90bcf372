//! An operator who evicts holders while there are faults.

use std::time::Duration;

use lock_core::{AnyLocker, ErrorKind, Evict, Result, inspect::Identity};
use tokio::time;

use crate::{
    checker,
    events::{self, Source},
    trace::log,
    verdict::fail,
    worker::Worker,
    workload::{KEYS, PERMITS, Workload},
};

pub(crate) async fn operate(Worker { number, locks, mut rng, scenario, .. }: Worker) {
    let keys = if scenario.workload == Workload::Permits { PERMITS } else { KEYS };
    let max_pause = rng.one_of(&[100, 1000]);
    loop {
        time::sleep(Duration::from_millis(rng.between(1, max_pause))).await;
        let key = rng.one_of(&keys[..scenario.keys]);
        let mode = rng.one_of(&[Evict::ToldFirst, Evict::AtOnce]);
        if !checker::is_calm()
            && events::happens(Source::Worker(number))
            && let Err(error) = evict(&locks, key, mode, || rng.one_of(&[false, true])).await
            && !matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Closed)
        {
            fail(format!("error: cannot evict the holder of {key}: {error}"));
        }
    }
}

async fn evict(
    locks: &AnyLocker,
    key: &str,
    mode: Evict,
    spares_others: impl FnOnce() -> bool,
) -> Result<()> {
    let Some(holder) = locks.holder(key).await? else { return Ok(()) };
    log(|| format!("the operator evicts {} from {key} with {mode:?}", holder.id));
    // `Identity::here` would make the run depend on the host name and the process ID.
    let by = Identity::parse("name operator\nhost simulation\npid 1\nsince 0").expect("a valid identity");
    // The checker identifies a lock by its token, so it couldn't excuse the overlap of only one reader.
    if holder.reader_id.is_some() && mode == Evict::ToldFirst && spares_others() {
        return locks.evict_reader(&holder, mode, by).await.map(drop);
    }
    locks.evict(&holder, mode, by).await.map(drop)
}
