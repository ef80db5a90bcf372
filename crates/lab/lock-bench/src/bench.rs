//! Runs the benchmark cases in rounds. Each round measures every subject once.

use std::{
    thread::available_parallelism,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, bail};
use indicatif::{ProgressBar, ProgressStyle};
use test_cluster::proxy::{Behaviour, Direction, Proxy};
use tokio::runtime::Runtime;

use crate::{
    agent::{Agent, AgentConfig, Task},
    clock,
    load::{self, Keys, Shape},
    locks,
    overhead::{ACQUIRE_METHODS, Testbed},
    plan::{Plan, Preset, Scenario},
    results::{Case, Clients, Failure, Load, Measurement, Report, Series, Skipped, compare},
    sample::{Record, Sample},
    setup::{Backend, Servers, Setup, TTL, start_proxies},
    sharing,
    subject::{Concurrency, Role, Subject},
    trips, writes,
};

/// The only number of contenders with which external programs are measured, because each of their runs takes seconds.
const EXTERNAL_CONTENDERS: usize = 16;

/// This many contenders, each with its own client, take seconds to connect.
const MANY_CONTENDERS: usize = 1000;

/// How many times longer a run with [`MANY_CONTENDERS`] lasts, because it takes a while until they are all queued.
const MANY_CONTENDERS_TIME_FACTOR: u32 = 5;

/// The number of cycles between two clock reads for in-process locks, where reading the clock costs as much as a lock.
const BATCH: u32 = 256;

/// How long idle waiters are observed. This exceeds a third of the TTL, so every lease is renewed.
const OBSERVATION_TIME: Duration = Duration::from_secs(4);

/// The `fleet` case runs in fewer rounds, because its warm-up takes so long.
const MAX_FLEET_ROUNDS: usize = 3;

/// Runs all measurements in `plan`.
pub(crate) fn run(plan: &Plan, command: String) -> Result<Report> {
    let start_time = SystemTime::now();
    let started = Instant::now();
    let runtime = Runtime::new().context("cannot start a runtime")?;
    let mut report = Report {
        command,
        started: humantime::format_rfc3339_seconds(start_time).to_string(),
        machine: machine(),
        ..Report::default()
    };
    let setups = plan.setups();
    let style = ProgressStyle::with_template("{bar:30} {percent:>3} % {elapsed} {wide_msg}");
    let steps: usize = setups.iter().map(|setup| plan.rounds() * plan.scenarios(*setup).len()).sum();
    let bar = ProgressBar::new(steps as u64).with_style(style.expect("the template is a constant"));
    bar.enable_steady_tick(Duration::from_millis(200));
    for setup in setups {
        bar.set_message(format!("{setup}: starting"));
        if bar.is_hidden() {
            eprintln!("Measuring {}", setup.backend.package());
        }
        if let Err(error) = run_setup(plan, setup, &runtime, &bar, &mut report) {
            report.failures.push(Failure::new(setup, &error));
        }
        if plan.preset == Preset::Docs && !report.is_complete() {
            break;
        }
    }
    report.skipped.sort_unstable();
    report.skipped.dedup();
    bar.finish_and_clear();
    report.seconds = started.elapsed().as_secs_f64();
    Ok(report)
}

/// Starts the servers of `setup`, and adds all measurements on them to `report`.
fn run_setup(
    plan: &Plan,
    setup: Setup,
    runtime: &Runtime,
    bar: &ProgressBar,
    report: &mut Report,
) -> Result<()> {
    let servers = Servers::start(setup)?;
    report.versions.extend(servers.version()?.map(|(name, version)| (name.to_owned(), version)));
    let urls = servers.urls()?;
    let (subjects, skipped) = locks::subjects(setup, &urls);
    report.skipped.extend(skipped);
    let needs_proxies = plan.scenarios(setup).iter().any(|scenario| scenario.proxy_delay.is_some());
    let proxied = needs_proxies.then(|| Proxied::start(setup, &urls)).transpose()?;
    let bench = Bench { plan, setup, servers: &servers, urls: &urls, subjects, proxied, bar };
    report.loads.extend(bench.loads(runtime));
    if setup.backend != Backend::Local && setup != Setup::FAILOVER {
        bench.run_other_cases(runtime, report);
    }
    Ok(())
}

/// Describes this machine by its core count and, if the system reports it, its CPU model.
fn machine() -> String {
    let cores = available_parallelism().map_or(1, usize::from);
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let name = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    format!("{cores} cores, {}", name.map_or(std::env::consts::ARCH, |(_, name)| name))
}

struct Bench<'a> {
    plan: &'a Plan,
    setup: Setup,
    servers: &'a Servers,
    urls: &'a [String],
    subjects: Vec<Subject>,
    proxied: Option<Proxied>,
    bar: &'a ProgressBar,
}

/// A second set of subjects, whose requests go through a proxy in front of each server.
struct Proxied {
    proxies: Vec<Proxy>,
    urls: Vec<String>,
    subjects: Vec<Subject>,
}

impl Proxied {
    fn start(setup: Setup, urls: &[String]) -> Result<Self> {
        let (proxies, proxy_urls) = start_proxies(urls)?;
        Ok(Self { proxies, subjects: locks::subjects(setup, &proxy_urls).0, urls: proxy_urls })
    }

    /// Delays each request by `delay` from now on. Responses are not delayed.
    fn delay(&self, delay: Duration) {
        let behaviour = if delay.is_zero() { Behaviour::Pass } else { Behaviour::Delay(delay) };
        self.proxies.iter().for_each(|proxy| proxy.set(Direction::ToServer, behaviour));
    }
}

impl Bench<'_> {
    fn loads(&self, runtime: &Runtime) -> Vec<Load> {
        let scenarios = self.plan.scenarios(self.setup).into_iter();
        let mut scenarios: Vec<(Scenario, Vec<Series>, Vec<Failure>)> =
            scenarios.map(|scenario| (scenario, Vec::new(), Vec::new())).collect();
        for round in 1..=self.plan.rounds() {
            for (scenario, series, failures) in &mut scenarios {
                let Scenario { case, tasks, proxy_delay, .. } = *scenario;
                let subjects = match (&self.proxied, proxy_delay) {
                    (Some(proxied), Some(delay)) => {
                        proxied.delay(delay);
                        &proxied.subjects
                    }
                    _ => &self.subjects,
                };
                let message = format!("{}: {case:?}, {tasks} tasks, round {round}", self.setup);
                self.bar.set_message(message.to_lowercase());
                for subject in subjects.iter().filter(|subject| self.should_run(subject, scenario, round)) {
                    let &Subject { name, role, .. } = subject;
                    if failures.iter().any(|failure| failure.name == name) {
                        continue;
                    }
                    let sample = self.sample(runtime, subject, scenario);
                    self.servers.await_disconnects();
                    match (sample, series.iter_mut().find(|existing| existing.name == name)) {
                        (Ok(sample), Some(existing)) => existing.samples.push(sample),
                        (Ok(sample), None) => series.push(Series { name, role, samples: vec![sample] }),
                        (Err(error), _) => {
                            series.retain(|existing| existing.name != name);
                            failures.push(Failure::new(name, &error));
                        }
                    }
                }
                self.bar.inc(1);
            }
        }
        let series_of = |wanted: Scenario| {
            scenarios
                .iter()
                .find(|(scenario, ..)| *scenario == wanted)
                .map_or(&[][..], |(_, series, _)| series)
        };
        let load = |(scenario, series, failures): &(Scenario, Vec<Series>, Vec<Failure>)| {
            let Scenario { case, clients, tasks, proxy_delay } = *scenario;
            let baseline: &[Series] = match case {
                Case::Handover if tasks > 1 => series_of(Scenario { tasks: 1, ..*scenario }),
                Case::Frozen => series_of(Scenario { case: Case::Uncontended, ..*scenario }),
                _ => &[],
            };
            let uncontended: Option<Vec<f64>> =
                baseline.iter().find(|series| series.role == Role::Ours).map(Series::cycle_medians);
            let one_task: &[Series] = if case == Case::Handover { baseline } else { &[] };
            let rows = compare(series, uncontended.as_deref(), one_task);
            let delay_ms = proxy_delay.map(|delay| delay.as_millis() as u64);
            Load { setup: self.setup, case, tasks, clients, delay_ms, rows, failures: failures.clone() }
        };
        scenarios.iter().map(load).filter(|load| !load.rows.is_empty() || !load.failures.is_empty()).collect()
    }

    fn run_other_cases(&self, runtime: &Runtime, report: &mut Report) {
        let &Self { plan, setup, .. } = self;
        let testbed = Testbed { setup, servers: self.servers, urls: self.urls, runtime };
        let sizes_for = |case, sizes: &[usize]| if plan.includes(case) { sizes.to_vec() } else { Vec::new() };
        let mut add = |case: &str, measurement: Result<Measurement>| match measurement {
            Ok(measurement) => report.measurements.push(measurement),
            Err(error) => report.failures.push(Failure::new(format!("{setup}, {case}"), &error)),
        };
        if plan.includes(Case::Recovery) {
            add("recovery", testbed.recovery(plan.kills()));
        }
        if plan.includes(Case::Trips) {
            let measure = |proxied: Proxied| {
                proxied.delay(trips::ROUND_TRIP);
                Testbed { urls: &proxied.urls, ..testbed }.trips()
            };
            add("trips", Proxied::start(setup, self.urls).and_then(measure));
        }
        if plan.includes(Case::Permits) && matches!(setup.backend, Backend::Redlock | Backend::Mysql) {
            add("permits", testbed.permits_per_key(plan.permits()));
        } else if plan.includes(Case::Permits) {
            let measure = |proxied: Proxied| {
                proxied.delay(sharing::ROUND_TRIP);
                Testbed { urls: &proxied.urls, ..testbed }.permits(plan.permits())
            };
            add("permits", Proxied::start(setup, self.urls).and_then(measure));
        }
        if plan.includes(Case::Readers) && matches!(setup.backend, Backend::Setnx | Backend::Postgres) {
            add("readers", testbed.readers(plan.contest()));
        }
        if plan.includes(Case::Writes) && matches!(setup.backend, Backend::Postgres | Backend::Mysql) {
            for lockers in writes::LOCKERS {
                add("writes", writes::measure(setup, lockers, plan.writes(), runtime));
            }
        }
        if plan.includes(Case::Cold) && matches!(setup.backend, Backend::Postgres | Backend::Mysql) {
            add("cold", testbed.cold_start(plan.rounds()));
        }
        for method in ACQUIRE_METHODS.iter().filter(|_| plan.includes(Case::Contest)) {
            add("contest", testbed.contest(method, plan.contest()));
        }
        let mut add_or_skip = |measurement: Result<Measurement>| match measurement {
            Ok(measurement) => report.measurements.push(measurement),
            // Continue with the remaining measurements.
            Err(error) => {
                let reason = format!("too much load for this machine: {error:#}");
                report.skipped.push(Skipped { name: setup.to_string(), reason });
            }
        };
        for count in sizes_for(Case::Idle, plan.idle()) {
            self.bar.set_message(format!("{setup}, {count} idle waiters"));
            add_or_skip(testbed.idle(count, OBSERVATION_TIME));
        }
        // This case runs last, because overloaded servers stay busy with its leftover requests.
        for count in sizes_for(Case::Held, plan.held()) {
            self.bar.set_message(format!("{setup}, holding {count} locks"));
            add_or_skip(testbed.held(count));
        }
    }

    /// Returns whether `subject` is measured in this scenario and round. The bare protocol can't wait, some libraries
    /// treat a client as a single holder, and only our own locks can run in agent processes.
    fn should_run(&self, subject: &Subject, scenario: &Scenario, round: usize) -> bool {
        let Scenario { case, clients, tasks, .. } = *scenario;
        let contended = case.is_contended();
        // A cluster client asks for the addresses of the nodes, so it would bypass the proxies.
        if subject.name == locks::REDIS_CLUSTER && scenario.proxy_delay.is_some() {
            return false;
        }
        if round > self.plan.slow_rounds() && (subject.is_external || contended && tasks >= MANY_CONTENDERS) {
            return false;
        }
        if subject.is_external {
            return !contended
                || case == Case::Handover && clients == Clients::Each && tasks == EXTERNAL_CONTENDERS;
        }
        match clients {
            // The other subjects wait for every server to respond.
            _ if case == Case::Frozen => subject.role == Role::Ours,
            _ if case == Case::Fleet => subject.role == Role::Ours && round <= MAX_FLEET_ROUNDS,
            // The documentation only shows the baselines for new keys.
            _ if case == Case::Reused && self.plan.preset == Preset::Docs => subject.waits(),
            _ if !contended => true,
            Clients::Shared => tasks == 1 || subject.waits() && subject.can_share_client,
            Clients::Each => tasks == 1 || subject.waits(),
            Clients::Processes => subject.role == Role::Ours,
        }
    }

    fn sample(&self, runtime: &Runtime, subject: &Subject, scenario: &Scenario) -> Result<Sample> {
        let Scenario { case, clients, tasks, .. } = *scenario;
        if clients == Clients::Processes {
            return self.sample_processes(tasks);
        }
        let count = if clients == Clients::Each { tasks } else { 1 };
        let contended = case.is_contended();
        let hold = case.hold();
        let slice = if hold.is_some() || case == Case::Fleet {
            self.plan.contest()
        } else {
            self.plan.slice(contended)
        };
        let duration =
            slice * if contended && tasks >= MANY_CONTENDERS { MANY_CONTENDERS_TIME_FACTOR } else { 1 };
        let batch = if self.setup.backend == Backend::Local && !contended { BATCH } else { 1 };
        // Use a fresh key, so that whatever cancelled waiters leave behind doesn't block the next subject.
        let first_key = if contended { clock::now() as usize } else { 0 };
        let needs_warm_up = case == Case::Fleet || self.setup.backend == Backend::Postgres && count > 1;
        let extra_warm_up = if needs_warm_up { load::warm_up_time(count) } else { Duration::ZERO };
        let keys = match case {
            Case::Keys => Keys::New,
            _ if contended => Keys::Contended,
            _ => Keys::Reused,
        };
        let shape = Shape { tasks, keys, hold, batch, first_key, extra_warm_up };
        let connected = runtime.block_on((subject.connect)(Concurrency { clients: count, tasks }))?;
        // Our scripts call SET internally, whereas these subjects send it as a request.
        let count_sets = matches!(subject.role, Role::BareProtocol | Role::OtherLibrary);
        let before = self.servers.requests(count_sets)?;
        let frozen = (case == Case::Frozen).then(|| self.servers.freeze_one()).transpose()?;
        let result = runtime.block_on((connected.drive)(shape, duration));
        drop(frozen);
        let record = result?;
        let after = self.servers.requests(count_sets)?;
        let connections = self.servers.connections(duration)?;
        runtime.block_on(connected.close);
        // The servers also count the requests that an external program sends during its warm-up.
        let requests = before.zip(after).filter(|_| !subject.is_external);
        Ok(Sample { connections, ..checked_sample(&record, subject.role, requests)? })
    }

    /// Measures our lock with `count` processes competing for one key.
    fn sample_processes(&self, count: usize) -> Result<Sample> {
        let urls = self.urls.to_vec();
        let config = AgentConfig { setup: self.setup, urls, ttl: TTL, task: Task::Contend };
        let started = (0..count).map(|_| Ok(Agent::start(&config)?.0));
        let mut agents = started.collect::<Result<Vec<_>>>()?;
        if self.setup.backend == Backend::Postgres {
            agents.iter_mut().try_for_each(|agent| agent.start_run(load::warm_up_time(count)))?;
            agents.iter_mut().try_for_each(|agent| agent.finish_run().map(drop))?;
        }
        let before = self.servers.requests(false)?;
        agents.iter_mut().try_for_each(|agent| agent.start_run(self.plan.slice(true)))?;
        let records =
            agents.iter_mut().map(|agent| Ok(agent.finish_run()?.record)).collect::<Result<Vec<_>>>()?;
        let after = self.servers.requests(false)?;
        let record = Record::merged(records).context("there is at least one process")?;
        checked_sample(&record, Role::Ours, before.zip(after))
    }
}

/// Summarizes `record`, and fails if our lock violated mutual exclusion. `requests` has the servers' request counts
/// before and after the run.
fn checked_sample(record: &Record, role: Role, requests: Option<(u64, u64)>) -> Result<Sample> {
    let mut sample = record.sample();
    if sample.overlaps > 0 && role == Role::Ours {
        bail!("two clients held the same key concurrently, {} times", sample.overlaps);
    }
    // The servers also counted the cycles outside the measured interval, so scale their count down.
    let all: usize = record.timings.iter().map(Vec::len).sum();
    let measured_fraction = sample.cycles as f64 / (all as f64 * f64::from(record.batch)).max(1.0);
    sample.requests = requests.map(|(before, after)| ((after - before) as f64 * measured_fraction) as u64);
    Ok(sample)
}
