//! Short-lived processes that lock a key and exit without calling `release` or `close`.

use std::{
    env,
    panic::{self, AssertUnwindSafe},
    process::{self, ExitCode},
};

use lock_core::{BlockingGuard, BlockingLocker, Key};
use serde::{Deserialize, Serialize};
use tokio::{process::Command, runtime::Runtime};

use crate::{
    AnyFixture, Fixture,
    agent::{ADDRESS, TIMEOUT},
    form::Form,
    steps::{client, fresh_key, long_ttl, release, with_retries, within},
};

/// The environment variable that contains the scenario and the key, as JSON.
const SCENARIO: &str = "LOCK_CONFORMANCE_AGENT_SCENARIO";

const FAILED: &str = "the work failed";

/// What the process does before it exits.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Scenario {
    /// Its work fails inside an async form.
    AsyncWork(Form, Failure),
    /// Its work fails inside a blocking form.
    BlockingWork(Form, Failure),
    /// It has no runtime, and still holds a `BlockingGuard`.
    BlockingGuard,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Failure {
    Error,
    Panic,
}

impl Scenario {
    /// Runs the process `runs` times. After each exit, the first attempt to lock its keys must succeed.
    pub(crate) async fn assert_leaves_the_keys_free(self, fx: &AnyFixture, runs: usize) {
        let successor = client(fx).await;
        let form = match self {
            Self::AsyncWork(form, _) | Self::BlockingWork(form, _) => form,
            Self::BlockingGuard => Form::Lock,
        };
        for _ in 0..runs {
            let name = fresh_key();
            let mut process = Command::new(env::current_exe().expect("the path of the test binary"));
            process
                .env(ADDRESS, fx.address().expect("the property requires an address"))
                .env(SCENARIO, serde_json::to_string(&(self, name.as_str())).expect("a scenario is JSON"))
                .kill_on_drop(true);
            let status = within("a short-lived process", TIMEOUT.get(), process.status()).await;
            assert!(status.expect("the test binary can be run again").success(), "{self:?} did not run");
            for key in form.keys(&name) {
                let guard = successor.try_lock(key.as_str()).await.expect("the servers respond");
                release(guard.unwrap_or_else(|| panic!("{self:?} left {key:?} locked"))).await;
            }
        }
    }
}

impl Failure {
    fn raise(self) -> anyhow::Result<()> {
        match self {
            Self::Error => anyhow::bail!(FAILED),
            // Unlike `panic!`, this prints nothing.
            Self::Panic => panic::resume_unwind(Box::new(FAILED)),
        }
    }

    /// Checks that `call` passes this failure on, and exits before anything can be cleaned up in the background.
    fn exit_after(self, call: impl FnOnce() -> anyhow::Result<()>) -> ! {
        match (self, panic::catch_unwind(AssertUnwindSafe(call))) {
            (Self::Error, Ok(Err(error))) => assert_eq!(error.to_string(), FAILED),
            (Self::Panic, Err(payload)) => assert_eq!(payload.downcast_ref(), Some(&FAILED)),
            (_, outcome) => panic!("expected {self:?}, but got {outcome:?}"),
        }
        process::exit(0)
    }
}

/// Runs the scenario that the environment specifies. Returns `None` if there is none.
pub(super) fn run_if_requested<F: Fixture>(address: &str) -> Option<ExitCode> {
    let (scenario, key): (Scenario, String) =
        serde_json::from_str(&env::var(SCENARIO).ok()?).expect("the test passes a scenario and a key");
    let key = Key::new(&key).expect("the test passes a valid key");
    let options = long_ttl();
    let connecting = with_retries(|| F::connect(address, &options));
    match scenario {
        Scenario::AsyncWork(form, failure) => {
            let runtime = Runtime::new().expect("a runtime");
            let locker = runtime.block_on(connecting).expect("the process connects");
            failure.exit_after(|| {
                runtime.block_on(form.run(&locker, &key, Box::pin(async { failure.raise() })))
            });
        }
        Scenario::BlockingWork(form, failure) => {
            let locker = BlockingLocker::connect(connecting).expect("the process connects");
            failure.exit_after(|| form.run_blocking(&locker, &key, &|| failure.raise()));
        }
        Scenario::BlockingGuard => {
            let locker = BlockingLocker::connect(connecting).expect("the process connects");
            let _guard: BlockingGuard = locker.lock(key).expect("the key is free");
            // Dropping the locker first means that its `close` cannot make up for a guard that doesn't wait.
            drop(locker);
        }
    }
    Some(ExitCode::SUCCESS)
}
