//! An operator who evicts holders while there are faults.

use std::time::Duration;

use lock_core::{AnyLocker, ErrorKind, Evict, Identity, Result};
use tokio::time;

use crate::{
    checker,
    events::{self, Source},
    worker::Worker,
    trace::tell,
    verdict::fail,
    workload::{KEYS, PERMITS, Workload},
};

pub(crate) async fn operate(Worker { number, locks, mut dice, setting, .. }: Worker) {
    let keys = if setting.workload == Workload::Permits { PERMITS } else { KEYS };
    let longest = dice.one_of(&[100, 1000]);
    loop {
        time::sleep(Duration::from_millis(dice.between(1, longest))).await;
        let key = dice.one_of(&keys[..setting.keys]);
        let how = dice.one_of(&[Evict::ToldFirst, Evict::AtOnce]);
        if !checker::is_calm()
            && events::happens(Source::Worker(number))
            && let Err(error) = evict(&locks, key, how).await
            && !matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Closed)
        {
            fail(format!("error: cannot evict the holder of {key}: {error}"));
        }
    }
}

async fn evict(locks: &AnyLocker, key: &str, how: Evict) -> Result<()> {
    let Some(holder) = locks.holder(key).await? else { return Ok(()) };
    tell(|| format!("the operator evicts {} from {key} with {how:?}", holder.id));
    // `Identity::here` would make the run depend on the host name and the process ID.
    let by = Identity::parse("name operator\nhost simulation\npid 1\nsince 0").expect("a valid identity");
    locks.evict(&holder, how, by).await.map(drop)
}
