//! The main function of a backend's conformance test.

use std::{
    env,
    process::ExitCode,
    sync::{Arc, OnceLock, RwLock},
    time::Instant,
};

use anyhow::{Context, Result, anyhow};
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use lock_core::{Options, backend::BoxFuture, inspect::Scope};
use parking_lot::Mutex;
use tokio::runtime::Runtime;

use crate::{
    AnyFixture, Fixture, Property, agent,
    pacing::Pacing,
    properties,
    report::{Outcome, Report},
};

/// Alternative names that a test filter may use for a group, as `(alias, group)`.
pub const GROUP_ALIASES: [(&str, &str); 5] = [
    ("computing", "blocked_runtime"),
    ("handover", "handoff"),
    ("impatience", "short_timeouts"),
    ("leading", "leader"),
    ("several", "lock_all"),
];

/// Runs the suite as a test that takes the arguments of libtest.
///
/// `main` must do nothing else, because the suite runs the same binary again when a property needs other processes.
#[must_use]
pub fn run<F: Fixture>() -> ExitCode {
    if let Ok(address) = env::var(agent::ADDRESS) {
        return agent::serve::<F>(&address);
    }
    run_all(FixtureKind {
        name: F::NAME,
        concurrency: F::CONCURRENCY,
        groups: F::GROUPS,
        start: || Box::pin(async { F::start().await.map(AnyFixture::new) }),
    })
}

/// What all fixtures of one backend have in common.
struct FixtureKind {
    name: &'static str,
    concurrency: usize,
    groups: Option<&'static [&'static str]>,
    start: fn() -> BoxFuture<'static, Result<AnyFixture>>,
}

// Not generic, so that it is compiled with this crate, and not with each backend's test.
fn run_all(kind: FixtureKind) -> ExitCode {
    test_cluster::process::raise_file_limit();
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(kind.concurrency);
    for filters in arguments.filter.iter_mut().chain(&mut arguments.skip) {
        *filters = resolve_aliases(filters);
    }
    let suite = Arc::new(Suite {
        kind,
        shared: OnceLock::new(),
        exclusive: RwLock::new(()),
        pacing: Pacing::default(),
        report: Report::from_env(),
    });
    // Exclusive properties come last, because each of them has to wait for all running properties to finish.
    let mut properties = properties();
    properties.sort_by_key(Property::is_exclusive);
    for group in suite.kind.groups.unwrap_or_default() {
        assert!(properties.iter().any(|property| property.group() == *group), "unknown group {group:?}");
    }
    let mut trials: Vec<Trial> =
        properties.into_iter().map(|property| Suite::trial(&suite, property)).collect();
    // libtest-mimic accepts only one filter, so several are separated by commas.
    if let Some(filters) = arguments.filter.take_if(|filter| filter.contains(',')) {
        // A single filter may match nothing, because `cargo test FILTER` passes it to every test binary.
        let is_unmatched = |filter: &&str| !trials.iter().any(|trial| trial.name().contains(filter));
        if let Some(filter) = filters.split(',').find(is_unmatched) {
            eprintln!("error: no test has {filter:?} in its name; pass --list instead to see all tests");
            return ExitCode::FAILURE;
        }
        trials.retain(|trial| filters.split(',').any(|filter| trial.name().contains(filter)));
    }
    if let Some(groups) = suite.kind.groups {
        trials
            .retain(|trial| trial.name().split_once("::").is_some_and(|(group, _)| groups.contains(&group)));
    }
    let conclusion = libtest_mimic::run(&arguments, trials);
    // This stops the shared servers before the process exits.
    drop(suite);
    conclusion.exit_code()
}

/// Replaces the [`GROUP_ALIASES`] in comma-separated filters. An alias must be a whole filter, or be followed by `::`.
pub fn resolve_aliases(filters: &str) -> String {
    let resolve = |filter: &str| {
        let (prefix, property) = filter.split_once("::").unwrap_or((filter, ""));
        match GROUP_ALIASES.iter().find(|(alias, _)| *alias == prefix) {
            Some((_, group)) => format!("{group}::{property}"),
            None => filter.to_owned(),
        }
    };
    filters.split(',').map(resolve).collect::<Vec<_>>().join(",")
}

/// The state that the properties of one run share. Servers are only started when a property needs them.
struct Suite {
    kind: FixtureKind,
    shared: OnceLock<Result<Shared>>,
    /// An exclusive property holds the write lock, and every other property holds a read lock.
    exclusive: RwLock<()>,
    pacing: Pacing,
    report: Report,
}

struct Shared {
    fixture: AnyFixture,
    /// Running servers that no property is using.
    spare: Mutex<Vec<AnyFixture>>,
    /// Runs the background tasks of the fixtures above, which outlive the runtime of any one property.
    runtime: Runtime,
}

impl Suite {
    fn trial(suite: &Arc<Self>, property: Property) -> Trial {
        let suite = Arc::clone(suite);
        let name = format!("{}::{}", property.group(), property.name());
        let is_slow = property.is_slow();
        Trial::ignorable_test(name, move || {
            let start = Instant::now();
            let outcome = suite.outcome(&property);
            suite.report.write(suite.kind.name, &property, &outcome, start.elapsed())?;
            match outcome {
                Outcome::Passed => Ok(Completion::Completed),
                Outcome::Skipped(reason) => Ok(Completion::ignored_with(reason)),
                Outcome::Failed(reason) => Err(Failed::from(reason)),
            }
        })
        .with_ignored_flag(is_slow)
    }

    fn outcome(&self, property: &Property) -> Outcome {
        let shared = match self.shared() {
            Ok(shared) => shared,
            Err(error) => return Outcome::Failed(format!("the fixture did not start: {error:#}")),
        };
        if let Some(reason) = property.reason_to_skip(&shared.fixture) {
            return Outcome::Skipped(reason);
        }
        let (_write_guard, _read_guard) = if property.is_exclusive() {
            (self.exclusive.write().ok(), None)
        } else {
            (None, self.exclusive.read().ok())
        };
        let _running = self.pacing.admit();
        // With an in-process backend, all clients are clones of one locker, which a property may close. Starting
        // another fixture also costs nothing there.
        let needs_own_fixture =
            property.needs_own_servers() || shared.fixture.capabilities.scope == Scope::Process;
        let result = if needs_own_fixture {
            property.check((self.kind.start)())
        } else if property.borrows_servers() {
            self.check_on_spare_servers(property, shared)
        } else {
            property.check(async { Ok(shared.fixture.clone()) })
        };
        match result {
            Ok(()) => Outcome::Passed,
            Err(error) => Outcome::Failed(format!("{error:#}")),
        }
    }

    /// Lends servers to a property. They are only reused if it passes, because a failure can leave them in any state.
    fn check_on_spare_servers(&self, property: &Property, shared: &Shared) -> Result<()> {
        let spare: Option<AnyFixture> = shared.spare.lock().pop();
        let fixture: AnyFixture = spare.map_or_else(|| shared.runtime.block_on((self.kind.start)()), Ok)?;
        property.check(async { Ok(fixture.clone()) })?;
        shared.runtime.block_on(fixture.resume())?;
        shared.spare.lock().push(fixture);
        Ok(())
    }

    fn shared(&self) -> Result<&Shared> {
        let shared = self.shared.get_or_init(|| {
            let runtime = Runtime::new()?;
            let fixture = runtime.block_on(async {
                let fixture = (self.kind.start)().await?;
                // The first client initializes the servers, before the properties use them concurrently.
                fixture.locker(&Options::default()).await.context("a locker")?;
                anyhow::Ok(fixture)
            })?;
            Ok(Shared { fixture, spare: Mutex::default(), runtime })
        });
        shared.as_ref().map_err(|error| anyhow!("{error:#}"))
    }
}
