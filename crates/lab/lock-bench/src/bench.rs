//! Runs the cases: rounds in which every subject has its turn.

use std::{
    thread::available_parallelism,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, bail};
use indicatif::{ProgressBar, ProgressStyle};
use test_cluster::proxy::{Behaviour, Direction, Proxy};
use tokio::runtime::Runtime;

use crate::{
    agent::{Agent, Orders, Task},
    clock,
    load::Shape,
    locks,
    overhead::{Place, WAYS},
    plan::{Cell, Plan},
    results::{Absent, Burden, Case, Clients, Failure, Load, Report, Series, compare},
    sample::{Record, Sample},
    setup::{Backend, Servers, Setup},
    sharing,
    subject::{Demand, Role, Subject},
    trips,
};

/// Where programs of their own contend: one case, since each of their turns takes seconds.
const SLOW_CONTENDERS: usize = 16;

/// So many contenders, each with a client of its own, take seconds to connect.
const MANY: usize = 1000;

/// So many times longer their turns are than those of few, since it takes a while until all wait.
const LONGER: u32 = 5;

/// Pairs between two looks at the clock, where a look costs as much as a lock.
const BATCH: u32 = 256;

/// How long held locks and idle waiters are looked at: longer than a third of a lease, after which all are renewed.
const LOOK: Duration = Duration::from_secs(4);

/// Measures what `plan` says.
pub(crate) fn run(plan: &Plan, command: String) -> Result<Report> {
    let (began, started) = (SystemTime::now(), Instant::now());
    let runtime = Runtime::new().context("cannot start a runtime")?;
    let mut report = Report {
        command,
        started: humantime::format_rfc3339_seconds(began).to_string(),
        machine: machine(),
        ..Report::default()
    };
    let setups = plan.setups();
    let style = ProgressStyle::with_template("{bar:30} {percent:>3} % {elapsed} {wide_msg}");
    let steps: usize = setups.iter().map(|setup| plan.rounds() * plan.grid(*setup).len()).sum();
    let bar = ProgressBar::new(steps as u64).with_style(style.expect("the template is a constant"));
    bar.enable_steady_tick(Duration::from_millis(200));
    for setup in setups {
        bar.set_message(format!("{setup}: starting"));
        if let Err(error) = run_setup(plan, setup, &runtime, &bar, &mut report) {
            report.failures.push(Failure::new(setup, &error));
        }
    }
    report.absent.sort_unstable();
    report.absent.dedup();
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
    let (subjects, absent) = locks::subjects(setup, &urls);
    report.absent.extend(absent);
    let far = plan.grid(setup).iter().any(|cell| cell.proxied.is_some());
    let far = far.then(|| Far::start(setup, &urls)).transpose()?;
    let bench = Bench { plan, setup, servers: &servers, urls: &urls, subjects, far, bar };
    report.loads.extend(bench.loads(runtime));
    if setup.backend != Backend::Local {
        bench.burdens(runtime, report);
    }
    Ok(())
}

/// The processor and how many of it there are, as far as the system tells.
fn machine() -> String {
    let cores = available_parallelism().map_or(1, usize::from);
    let told = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let name = told.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    format!("{cores} cores, {}", name.map_or(std::env::consts::ARCH, |(_, name)| name))
}

struct Bench<'a> {
    plan: &'a Plan,
    setup: Setup,
    servers: &'a Servers,
    urls: &'a [String],
    subjects: Vec<Subject>,
    far: Option<Far>,
    bar: &'a ProgressBar,
}

/// The same subjects, whose requests go through a proxy in front of each server.
struct Far {
    proxies: Vec<Proxy>,
    urls: Vec<String>,
    subjects: Vec<Subject>,
}

impl Far {
    fn start(setup: Setup, urls: &[String]) -> Result<Self> {
        let (mut proxies, mut far) = (Vec::new(), Vec::new());
        for url in urls {
            let address = url.trim_end_matches('/').rsplit(['/', '@']).next().unwrap_or(url);
            let target = address.parse().with_context(|| format!("{url} does not end with an address"))?;
            let proxy = Proxy::start(target)?;
            far.push(url.replace(address, &proxy.address().to_string()));
            proxies.push(proxy);
        }
        Ok(Self { proxies, subjects: locks::subjects(setup, &far).0, urls: far })
    }

    /// Delays each request by `delay` from now on; answers come back without.
    fn delay(&self, delay: Duration) {
        let behaviour = if delay.is_zero() { Behaviour::Pass } else { Behaviour::Delay(delay) };
        self.proxies.iter().for_each(|proxy| proxy.set(Direction::ToServer, behaviour));
    }
}

impl Bench<'_> {
    fn loads(&self, runtime: &Runtime) -> Vec<Load> {
        let grid = self.plan.grid(self.setup).into_iter();
        let mut cells: Vec<(Cell, Vec<Series>, Vec<Failure>)> =
            grid.map(|cell| (cell, Vec::new(), Vec::new())).collect();
        for round in 1..=self.plan.rounds() {
            for (cell, series, failures) in &mut cells {
                let Cell { case, tasks, proxied, .. } = *cell;
                let subjects = match (&self.far, proxied) {
                    (Some(far), Some(delay)) => {
                        far.delay(delay);
                        &far.subjects
                    }
                    _ => &self.subjects,
                };
                let message = format!("{}: {case:?}, {tasks} tasks, round {round}", self.setup);
                self.bar.set_message(message.to_lowercase());
                for subject in subjects.iter().filter(|subject| self.takes_part(subject, cell, round)) {
                    let &Subject { name, role, .. } = subject;
                    if failures.iter().any(|failure| failure.name == name) {
                        continue;
                    }
                    let sample: Result<Sample> = self.sample(runtime, subject, cell);
                    self.servers.await_disconnects();
                    match (sample, series.iter_mut().find(|one| one.name == name)) {
                        (Ok(sample), Some(one)) => one.samples.push(sample),
                        (Ok(sample), None) => series.push(Series { name, role, samples: vec![sample] }),
                        (Err(error), _) => {
                            series.retain(|one| one.name != name);
                            failures.push(Failure::new(name, &error));
                        }
                    }
                }
                self.bar.inc(1);
            }
        }
        let series_of = |wanted: Cell| {
            cells.iter().find(|(cell, ..)| *cell == wanted).map_or(&[][..], |(_, series, _)| series)
        };
        let load = |(cell, series, failures): &(Cell, Vec<Series>, Vec<Failure>)| {
            let Cell { case, clients, tasks, proxied } = *cell;
            let baseline: &[Series] = match case {
                Case::Handover if tasks > 1 => series_of(Cell { tasks: 1, ..*cell }),
                Case::Frozen => series_of(Cell { case: Case::Uncontended, ..*cell }),
                _ => &[],
            };
            let alone: Option<Vec<f64>> =
                baseline.iter().find(|one| one.role == Role::Ours).map(Series::pair_medians);
            let one_task: &[Series] = if case == Case::Handover { baseline } else { &[] };
            let rows = compare(series, alone.as_deref(), one_task);
            let delay_ms = proxied.map(|delay| delay.as_millis() as u64);
            Load { setup: self.setup, case, tasks, clients, delay_ms, rows, failures: failures.clone() }
        };
        cells.iter().map(load).filter(|load| !load.rows.is_empty() || !load.failures.is_empty()).collect()
    }

    fn burdens(&self, runtime: &Runtime, report: &mut Report) {
        let (plan, setup) = (self.plan, self.setup);
        let place = Place { setup, servers: self.servers, urls: self.urls, runtime };
        let wanted = |case, sizes: &[usize]| if plan.wants(case) { sizes.to_vec() } else { Vec::new() };
        let mut add = |case: &str, burden: Result<Burden>| match burden {
            Ok(burden) => report.burdens.push(burden),
            Err(error) => report.failures.push(Failure::new(format!("{setup}, {case}"), &error)),
        };
        if plan.wants(Case::Recovery) {
            add("recovery", place.recovery(plan.kills()));
        }
        if plan.wants(Case::Trips) {
            let measure = |far: Far| {
                far.delay(trips::ROUND_TRIP);
                Place { urls: &far.urls, ..place }.trips()
            };
            add("trips", Far::start(setup, self.urls).and_then(measure));
        }
        // Redlock has no permit queue.
        if plan.wants(Case::Permits) && setup.backend != Backend::Redlock {
            let measure = |far: Far| {
                far.delay(sharing::ROUND_TRIP);
                Place { urls: &far.urls, ..place }.permits(plan.permits())
            };
            add("permits", Far::start(setup, self.urls).and_then(measure));
        }
        if plan.wants(Case::Readers) && matches!(setup.backend, Backend::Setnx | Backend::Postgres) {
            add("readers", place.readers(plan.contest()));
        }
        let mut borne = |burden: Result<Burden>| match burden {
            Ok(burden) => report.burdens.push(burden),
            // The rest is measured all the same.
            Err(error) => {
                let reason = format!("too much load for this machine: {error:#}");
                report.absent.push(Absent { name: setup.to_string(), reason });
            }
        };
        for way in WAYS.iter().filter(|_| plan.wants(Case::Contest)) {
            borne(place.contest(way, plan.contest()));
        }
        for count in wanted(Case::Idle, plan.idle()) {
            self.bar.set_message(format!("{setup}, {count} idle waiters"));
            borne(place.idle(count, LOOK));
        }
        // The last, since servers that bear no more go on with what they were left.
        for count in wanted(Case::Held, plan.held()) {
            self.bar.set_message(format!("{setup}, holding {count} locks"));
            borne(place.held(count, LOOK));
        }
    }

    /// The floor does not wait, some libraries take one client for one holder, and processes are ours alone.
    fn takes_part(&self, subject: &Subject, cell: &Cell, round: usize) -> bool {
        let Cell { case, clients, tasks, .. } = *cell;
        let contended = case == Case::Handover;
        if round > self.plan.slow_rounds() && (subject.is_slow || contended && tasks >= MANY) {
            return false;
        }
        if subject.is_slow {
            return !contended || clients == Clients::Each && tasks == SLOW_CONTENDERS;
        }
        match clients {
            // The others wait for the answers of all servers.
            _ if case == Case::Frozen => subject.role == Role::Ours,
            _ if !contended => true,
            Clients::Shared => tasks == 1 || subject.waits() && subject.shares_a_client,
            Clients::Each => tasks == 1 || subject.waits(),
            Clients::Processes => subject.role == Role::Ours,
        }
    }

    fn sample(&self, runtime: &Runtime, subject: &Subject, cell: &Cell) -> Result<Sample> {
        let Cell { case, clients, tasks, .. } = *cell;
        if clients == Clients::Processes {
            return self.sample_of_processes(tasks);
        }
        let count = if clients == Clients::Each { tasks } else { 1 };
        let contended = case == Case::Handover;
        let time = self.plan.slice(contended) * if contended && tasks >= MANY { LONGER } else { 1 };
        let batch = if self.setup.backend == Backend::Local && !contended { BATCH } else { 1 };
        // Some are gone while they wait, and what they leave must not be in the way of the next subject.
        let first = if contended { clock::now() as usize } else { 0 };
        let shape = Shape { tasks, contended, batch, first };
        let connected = runtime.block_on((subject.connect)(Demand { clients: count, tasks }))?;
        // Our scripts call SET, and peers send it.
        let sets = matches!(subject.role, Role::Floor | Role::Peer);
        let before = self.servers.requests(sets)?;
        let frozen = (case == Case::Frozen).then(|| self.servers.freeze_one()).transpose()?;
        let driven = runtime.block_on((connected.drive)(shape, time));
        drop(frozen);
        let record = driven?;
        let (after, connections) = (self.servers.requests(sets)?, self.servers.connections(time)?);
        runtime.block_on(connected.close);
        // What a program sends while it gets warm is counted by the servers too.
        let requests = before.zip(after).filter(|_| !subject.is_slow);
        Ok(Sample { connections, ..counted(&record, subject.role, requests)? })
    }

    /// Has our lock contended for by processes.
    fn sample_of_processes(&self, count: usize) -> Result<Sample> {
        let urls = self.urls.to_vec();
        let orders = Orders { setup: self.setup, urls, ttl: locks::TTL, task: Task::Contend };
        let started = (0..count).map(|_| Ok(Agent::start(&orders)?.0));
        let mut agents = started.collect::<Result<Vec<_>>>()?;
        let before = self.servers.requests(false)?;
        agents.iter_mut().try_for_each(|agent| agent.begin(self.plan.slice(true)))?;
        let went = agents.iter_mut().map(|agent| Ok(agent.went()?.record)).collect::<Result<Vec<_>>>()?;
        let after = self.servers.requests(false)?;
        let record = Record::merged(went).context("there is at least one process")?;
        counted(&record, Role::Ours, before.zip(after))
    }
}

fn counted(record: &Record, role: Role, requests: Option<(u64, u64)>) -> Result<Sample> {
    let mut sample = record.sample();
    if sample.overlaps > 0 && role == Role::Ours {
        bail!("two clients held the same key concurrently, {} times", sample.overlaps);
    }
    // Those outside the time that counts were sent as well.
    let all: usize = record.turns.iter().map(Vec::len).sum();
    let part = sample.pairs as f64 / (all as f64 * f64::from(record.batch)).max(1.0);
    sample.requests = requests.map(|(before, after)| ((after - before) as f64 * part) as u64);
    Ok(sample)
}
