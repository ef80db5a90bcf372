//! The flags that select what to measure, and the scenarios that they expand to.

use std::time::Duration;

use clap::{
    ArgAction, ValueEnum as _,
    builder::{BoolValueParser, TypedValueParser as _},
};

use crate::{
    results::{Case, Clients},
    setup::{Backend, Setup},
};

#[derive(clap::Args)]
pub(crate) struct Plan {
    /// Benchmark only this backend (can be repeated)
    #[arg(long)]
    backend: Vec<Backend>,
    /// Run only this case (can be repeated)
    #[arg(long)]
    case: Vec<Case>,
    /// Run a shorter benchmark that takes about five minutes. It skips the slow cases unless --case selects them
    #[arg(long = "quick", action = ArgAction::SetTrue)]
    #[arg(value_parser = BoolValueParser::new().map(|is_set| if is_set { Preset::Quick } else { Preset::Full }))]
    pub(crate) preset: Preset,
    /// The number of rounds. Each round measures every implementation once
    #[arg(long, value_name = "N")]
    rounds: Option<usize>,
    /// The duration of each measurement, in milliseconds
    #[arg(long, value_name = "MS")]
    slice: Option<u64>,
    /// The number of tasks in the `keys` and `reused` cases (can be repeated)
    #[arg(long, value_name = "N")]
    tasks: Vec<usize>,
    /// The number of tasks that compete for one key in the `handover` case (can be repeated)
    #[arg(long, value_name = "N")]
    contenders: Vec<usize>,
    /// Which clients the tasks use in the `handover` case (can be repeated)
    #[arg(long, value_name = "KIND")]
    clients: Vec<Clients>,
}

/// Selects the setups, sizes and durations that no flag specifies.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Preset {
    Quick,
    Full,
    /// Only measures what the documentation shows, and stops after a failure.
    Docs,
}

/// One combination of a case and its parameters. Each becomes a table in the report.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Scenario {
    pub(crate) case: Case,
    pub(crate) clients: Clients,
    pub(crate) tasks: usize,
    /// The delay that proxies add to each request, or `None` if clients connect directly.
    pub(crate) proxy_delay: Option<Duration>,
}

/// With more processes than this, the results no longer reflect the cost of the lock.
const MAX_PROCESSES: usize = 64;

/// The cases that `--quick` runs by default. The others would more than double its duration.
const QUICK_CASES: [Case; 7] =
    [Case::Uncontended, Case::Frozen, Case::Keys, Case::Handover, Case::Work, Case::Readers, Case::Recovery];

/// Larger fleets take too long to warm up for `--quick`.
const MAX_QUICK_FLEET: usize = 16;

/// The simulated network delay per request.
pub(crate) const DELAY: Duration = Duration::from_millis(1);

/// The number of contenders that is also measured with the [`DELAY`].
const DELAYED_CONTENDERS: usize = 16;

/// The number of tasks in the `work` and `long` cases.
const WORKERS: usize = 16;

impl Scenario {
    fn with_shared_client(case: Case, tasks: usize) -> Self {
        Self { case, clients: Clients::Shared, tasks, proxy_delay: None }
    }

    pub(crate) fn new_keys(tasks: usize) -> Self {
        Self::with_shared_client(Case::Keys, tasks)
    }

    pub(crate) fn reused_keys(tasks: usize) -> Self {
        Self::with_shared_client(Case::Reused, tasks)
    }

    /// Returns the `handover` scenario that is also measured with a delay.
    pub(crate) fn one_key(clients: Clients) -> Self {
        Self { clients, ..Self::with_shared_client(Case::Handover, DELAYED_CONTENDERS) }
    }

    pub(crate) fn work(clients: Clients) -> Self {
        Self { clients, ..Self::with_shared_client(Case::Work, WORKERS) }
    }

    pub(crate) fn long_work() -> Self {
        Self { case: Case::Long, ..Self::work(Clients::Each) }
    }

    pub(crate) fn fleets() -> [Self; 4] {
        [4, 16, 64, 160]
            .map(|tasks| Self { clients: Clients::Each, ..Self::with_shared_client(Case::Fleet, tasks) })
    }

    /// Returns the scenarios of the `failover` case.
    pub(crate) fn redis_deployments() -> [Self; 4] {
        let [one, many] = [1, 64].map(Self::new_keys);
        [one, many, many.delayed(), Self::one_key(Clients::Each)]
    }

    pub(crate) fn delayed(self) -> Self {
        Self { proxy_delay: Some(DELAY), ..self }
    }
}

impl Plan {
    /// Returns the plan that measures the figures of the documentation.
    pub(crate) fn for_docs() -> Self {
        use Case::{
            Cold, Failover, Fleet, Handover, Held, Idle, Keys, Long, Permits, Readers, Recovery, Reused,
            Trips, Work, Writes,
        };
        Self {
            backend: Vec::new(),
            case: vec![
                Keys, Reused, Handover, Work, Long, Cold, Fleet, Trips, Held, Idle, Recovery, Permits,
                Readers, Writes, Failover,
            ],
            preset: Preset::Docs,
            rounds: Some(5),
            slice: Some(600),
            tasks: vec![1, 64],
            contenders: vec![DELAYED_CONTENDERS],
            clients: vec![Clients::Shared, Clients::Each],
        }
    }

    fn quick_or_full<T>(&self, quick: T, full: T) -> T {
        if self.preset == Preset::Quick { quick } else { full }
    }

    fn duration(&self, quick: u64, full: u64) -> Duration {
        Duration::from_millis(self.slice.unwrap_or(self.quick_or_full(quick, full)))
    }

    pub(crate) fn setups(&self) -> Vec<Setup> {
        let all = if self.backend.is_empty() { Backend::value_variants() } else { &self.backend };
        let failover =
            (all.contains(&Backend::Setnx) && self.includes(Case::Failover)).then_some(Setup::FAILOVER);
        let is_wanted =
            |setup: &Setup| self.preset == Preset::Full || setup.backend.setups().last() == Some(*setup);
        all.iter().flat_map(|backend| backend.setups()).filter(is_wanted).chain(failover).collect()
    }

    pub(crate) fn includes(&self, case: Case) -> bool {
        if self.case.is_empty() {
            return self.preset != Preset::Quick || QUICK_CASES.contains(&case);
        }
        self.case.contains(&case)
    }

    pub(crate) fn rounds(&self) -> usize {
        self.rounds.unwrap_or(self.quick_or_full(2, 3))
    }

    /// The number of rounds for slow measurements, such as those of external programs.
    pub(crate) fn slow_rounds(&self) -> usize {
        self.rounds.unwrap_or(self.quick_or_full(1, 2))
    }

    /// The duration of one measurement. It is shorter under contention, because there are many such scenarios.
    pub(crate) fn slice(&self, contended: bool) -> Duration {
        if contended { self.duration(300, 400) } else { self.duration(300, 1000) }
    }

    /// How long each measurement of the `contest`, `fleet`, `long`, `readers` and `work` cases takes.
    pub(crate) fn contest(&self) -> Duration {
        if self.preset == Preset::Docs { Duration::from_millis(1500) } else { self.duration(500, 2000) }
    }

    /// How long the `permits` case is measured. Each permit changes hands only every two seconds.
    pub(crate) fn permits(&self) -> Duration {
        Duration::from_secs(self.quick_or_full(10, 20))
    }

    /// How long each measurement of the `writes` case takes. Every locker should get the key many times.
    pub(crate) fn writes(&self) -> Duration {
        Duration::from_secs(self.quick_or_full(1, 4))
    }

    /// How many locks one client holds.
    pub(crate) fn held(&self) -> &[usize] {
        match self.preset {
            Preset::Quick => &[1000],
            Preset::Full => &[1, 1000, 100_000],
            Preset::Docs => &[10_000],
        }
    }

    /// How many callers wait.
    pub(crate) fn idle(&self) -> &[usize] {
        match self.preset {
            Preset::Quick => &[200],
            Preset::Full => &[100, 1000, 10_000],
            Preset::Docs => &[1000],
        }
    }

    /// How many holders are killed.
    pub(crate) fn kills(&self) -> usize {
        self.quick_or_full(1, 3)
    }

    /// Returns the scenarios for `setup`.
    pub(crate) fn scenarios(&self, setup: Setup) -> Vec<Scenario> {
        if setup == Setup::FAILOVER {
            return Scenario::redis_deployments().to_vec();
        }
        let mut scenarios = Vec::new();
        if self.includes(Case::Uncontended) {
            scenarios.push(Scenario::with_shared_client(Case::Uncontended, 1));
        }
        if self.includes(Case::Keys) {
            scenarios.extend(self.keys(setup));
        }
        if self.includes(Case::Reused) {
            scenarios.extend(self.tasks().iter().copied().map(Scenario::reused_keys));
        }
        // The other setups have no server to spare.
        if self.includes(Case::Frozen) && setup.backend == Backend::Redlock {
            scenarios.push(Scenario::with_shared_client(Case::Frozen, 1));
        }
        if self.includes(Case::Handover) {
            scenarios.extend(self.handoffs(setup));
        }
        if self.includes(Case::Work) {
            scenarios.push(Scenario::work(Clients::Shared));
            if setup.backend != Backend::Local {
                scenarios.push(Scenario::work(Clients::Each));
            }
        }
        if self.includes(Case::Long) && setup.backend != Backend::Local {
            scenarios.push(Scenario::long_work());
        }
        if self.includes(Case::Fleet) && setup.backend != Backend::Local {
            let max_lockers: usize = self.quick_or_full(MAX_QUICK_FLEET, usize::MAX);
            scenarios.extend(Scenario::fleets().into_iter().filter(|fleet| fleet.tasks <= max_lockers));
        }
        scenarios
    }

    fn tasks(&self) -> &[usize] {
        let default: &[usize] = self.quick_or_full(&[1, 64, 256], &[1, 8, 64, 256, 1024]);
        if self.tasks.is_empty() { default } else { &self.tasks }
    }

    fn keys(&self, setup: Setup) -> Vec<Scenario> {
        let tasks = self.tasks();
        let direct = |tasks: &usize| Scenario::new_keys(*tasks);
        let mut scenarios: Vec<_> = tasks.iter().map(direct).collect();
        if setup.backend != Backend::Local {
            if self.preset != Preset::Docs {
                // This measures the overhead of the proxies themselves.
                scenarios.push(Scenario { proxy_delay: Some(Duration::ZERO), ..direct(&1) });
            }
            scenarios.extend(tasks.iter().map(|tasks| direct(tasks).delayed()));
        }
        scenarios
    }

    fn handoffs(&self, setup: Setup) -> Vec<Scenario> {
        let default: &[usize] = self.quick_or_full(&[1, 2, 16, 64], &[1, 2, 16, 64, 1024]);
        let contenders = if self.contenders.is_empty() { default } else { &self.contenders };
        let clients: &[Clients] = match setup.backend {
            // In-process contenders must share a locker to compete for the same lock.
            Backend::Local => &[Clients::Shared],
            _ if !self.clients.is_empty() => &self.clients,
            _ => self.quick_or_full(&[Clients::Each], &[Clients::Each, Clients::Shared, Clients::Processes]),
        };
        // The connection limit of these databases is below the largest default.
        let is_limited =
            matches!(setup.backend, Backend::Postgres | Backend::Mysql) && self.contenders.is_empty();
        let max_tasks = |clients: Clients| match clients {
            Clients::Processes => MAX_PROCESSES,
            Clients::Each if is_limited => MAX_PROCESSES,
            _ => usize::MAX,
        };
        let scenarios = clients.iter().flat_map(|&clients| {
            let tasks = contenders.iter().copied().filter(move |tasks| *tasks <= max_tasks(clients));
            tasks.map(move |tasks| Scenario { case: Case::Handover, clients, tasks, proxy_delay: None })
        });
        let mut scenarios: Vec<Scenario> = scenarios.collect();
        if setup.backend != Backend::Local {
            let is_delayed = |scenario: &&Scenario| {
                scenario.tasks == DELAYED_CONTENDERS && scenario.clients != Clients::Processes
            };
            let delayed: Vec<Scenario> =
                scenarios.iter().filter(is_delayed).map(|scenario| scenario.delayed()).collect();
            scenarios.extend(delayed);
        }
        scenarios
    }
}
