//! Short-lived processes that lock a key and exit without calling `release` or `close`.

use std::{env, process::ExitCode};

use lock_core::{AnyLocker, BlockingGuard, BlockingLocker};
use serde::{Deserialize, Serialize};
use tokio::{process::Command, runtime::Runtime};

use crate::{
    AnyFixture, Fixture,
    agent::{ADDRESS, TIMEOUT},
    steps::{client, fresh_key, long_ttl, release, take, with_retries, within},
};

/// The environment variable that contains the scenario and the key, as JSON.
const SCENARIO: &str = "LOCK_CONFORMANCE_AGENT_SCENARIO";

/// A background release sometimes wins the race against the exit, so one run would prove little.
const RUNS: usize = 3;

/// What the process does before it returns from `main`.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Scenario {
    /// Its work fails inside `with_lock`.
    FailingWork,
    /// It has no runtime, and still holds a `BlockingGuard`.
    BlockingGuard,
}

impl Scenario {
    /// Runs the process a few times. After each exit, the first attempt to lock its key must succeed.
    pub(crate) async fn assert_leaves_the_key_free(self, fx: &AnyFixture) {
        let successor = client(fx).await;
        for _ in 0..RUNS {
            let key = fresh_key();
            let mut process = Command::new(env::current_exe().expect("the path of the test binary"));
            process
                .env(ADDRESS, fx.address().expect("the property requires an address"))
                .env(SCENARIO, serde_json::to_string(&(self, key.as_str())).expect("a scenario is JSON"))
                .kill_on_drop(true);
            let status = within("a short-lived process", TIMEOUT.get(), process.status()).await;
            assert!(status.expect("the test binary can be run again").success(), "{self:?} did not run");
            release(take(&successor, &key).await).await;
        }
    }
}

/// Runs the scenario that the environment specifies. Returns `None` if there is none.
pub(super) fn run_if_requested<F: Fixture>(address: &str) -> Option<ExitCode> {
    let (scenario, key): (Scenario, String) =
        serde_json::from_str(&env::var(SCENARIO).ok()?).expect("the test passes a scenario and a key");
    let options = long_ttl();
    let connecting = with_retries(|| F::connect(address, &options));
    match scenario {
        Scenario::FailingWork => Runtime::new().expect("a runtime").block_on(async {
            let locker: AnyLocker = connecting.await.expect("the process connects");
            let failed: anyhow::Result<()> =
                locker.with_lock(key, async |_| anyhow::bail!("the work failed")).await;
            assert_eq!(failed.expect_err("the work fails").to_string(), "the work failed");
        }),
        Scenario::BlockingGuard => {
            let locker = BlockingLocker::connect(connecting).expect("the process connects");
            let _guard: BlockingGuard = locker.lock(key).expect("the key is free");
            // Dropping the locker first means that its `close` cannot make up for a guard that doesn't wait.
            drop(locker);
        }
    }
    Some(ExitCode::SUCCESS)
}
