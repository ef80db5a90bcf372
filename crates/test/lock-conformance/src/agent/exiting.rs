//! Short-lived processes that lock a key and exit without calling `release`.

use std::{
    env, future,
    os::unix::process::CommandExt,
    panic::{self, AssertUnwindSafe},
    process::{self, ExitCode},
    time::Duration,
};

use lock_core::{AnyLocker, BlockingLocker, Key, OptionalExt, blocking::BlockingGuard};
use serde::{Deserialize, Serialize};
use test_cluster::{Behaviour::Delay, Direction::ToServer};
use tokio::{
    process::Command,
    runtime::{Builder, Runtime},
    sync::oneshot,
    time,
};

use crate::{
    AnyFixture, Fixture,
    agent::{ADDRESS, TIMEOUT},
    form::Form,
    link::Link,
    steps::{client, fresh_key, long_ttl, release, take, with_retries, within},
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
    /// Its async `main` leaves a cleanup to the background thread.
    AsyncMain(Flavor, Ending),
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Flavor {
    CurrentThread,
    MultiThread,
}

/// How an async `main` ends.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Ending {
    /// It returns while it has a guard.
    Guard,
    /// It drops a guard and calls `process::exit`, so that its runtime neither runs nor shuts down.
    ProcessExit,
    /// It returns while a task holds the keys.
    HoldingTask(Form),
    /// It returns while a task waits for keys that the test holds.
    WaitingTask(Form),
    /// It aborts a task that is the leader, calls `close` without awaiting the task, and returns.
    AbortAndClose,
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
            Self::AsyncMain(_, ending) => ending.form(),
            Self::BlockingGuard => Form::Lock,
        };
        // On a slow link, a cleanup that the process doesn't wait for loses the race against the next attempt.
        let link = (matches!(self, Self::AsyncMain(..)) && Link::supports(fx)).then(|| Link::of(fx));
        if let Some(link) = &link {
            link.each(|proxy| proxy.set(ToServer, Delay(Duration::from_millis(20))));
        }
        let address = link.as_ref().map(|link| link.address.clone()).or_else(|| fx.address());
        for _ in 0..runs {
            let name = fresh_key();
            let mut held = Vec::new();
            if let Self::AsyncMain(_, Ending::WaitingTask(_)) = self {
                for key in form.keys(&name) {
                    held.push(take(&successor, &key).await);
                }
            }
            let mut process = Command::new(env::current_exe().expect("the path of the test binary"));
            process
                .env(ADDRESS, address.as_ref().expect("the property requires an address"))
                .env(SCENARIO, serde_json::to_string(&(self, name.as_str())).expect("a scenario is JSON"))
                .kill_on_drop(true);
            let status = within("a short-lived process", TIMEOUT.get(), process.status()).await;
            assert!(status.expect("the test binary can be run again").success(), "{self:?} did not run");
            for guard in held {
                release(guard).await;
            }
            // A waiter that is left in the queue of a semaphore blocks its permits, but not their keys.
            if form == Form::Permit {
                let permit = successor
                    .permits(name.as_str(), 1)
                    .try_acquire()
                    .await
                    .optional()
                    .expect("the servers respond");
                let permit =
                    permit.unwrap_or_else(|| panic!("{self:?} left the permit of {name:?} unavailable"));
                permit.release().await.expect("the permit is still held");
            }
            for key in form.keys(&name) {
                let guard = successor.try_lock(key.as_str()).await.optional().expect("the servers respond");
                release(guard.unwrap_or_else(|| panic!("{self:?} left {key:?} locked"))).await;
            }
        }
    }
}

impl Ending {
    fn form(self) -> Form {
        match self {
            Self::Guard | Self::ProcessExit => Form::Lock,
            Self::HoldingTask(form) | Self::WaitingTask(form) => form,
            Self::AbortAndClose => Form::Leader,
        }
    }

    async fn main(self, locker: AnyLocker, key: Key) {
        if let Self::Guard | Self::ProcessExit = self {
            let guard = take(&locker, &key).await;
            if let Self::ProcessExit = self {
                drop(guard);
                process::exit(0);
            }
            return;
        }
        let (started, has_started) = oneshot::channel();
        let work = Box::pin(async move {
            started.send(()).expect("`main` is waiting");
            future::pending().await
        });
        let task_locker = locker.clone();
        let task = tokio::spawn(async move { self.form().run(&task_locker, &key, work).await });
        if let Self::WaitingTask(_) = self {
            // why: not every backend shows its waiters; too short a time can hide a bug, but not invent one
            time::sleep(Duration::from_millis(400)).await;
            return assert!(!task.is_finished(), "the task should be waiting");
        }
        has_started.await.expect("the keys are free");
        if let Self::AbortAndClose = self {
            task.abort();
            locker.close().await;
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
        // Unlike `process::exit`, this doesn't wait for cleanups.
        panic!("cannot run `true`: {}", process::Command::new("true").exec())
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
        Scenario::AsyncMain(flavor, ending) => {
            let mut builder = match flavor {
                Flavor::CurrentThread => Builder::new_current_thread(),
                Flavor::MultiThread => Builder::new_multi_thread(),
            };
            let main = async { ending.main(connecting.await.expect("the process connects"), key).await };
            builder.enable_all().build().expect("a runtime").block_on(main);
        }
    }
    Some(ExitCode::SUCCESS)
}
