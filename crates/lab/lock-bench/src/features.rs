//! `cargo xtask bench --features`: times everything that the other benchmarks don't cover.

mod api;
mod files;
mod lockctl;
mod registers;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::Result;
use clap::ValueEnum;
use comfy_table::{Table, presets};
use lock_any::AnyLocker;
use serde::{Deserialize, Serialize};
use test_cluster::proxy::{Behaviour, Direction};
use tokio::runtime::Runtime;

use crate::{
    load::new_key,
    locks,
    number::cell,
    plan::DELAY,
    setup::{Backend, Servers, TTL, start_proxies},
};

/// The numbers of keys, permits, readers or jobs with which each feature is timed.
const SIZES: [usize; 3] = [20, 200, 2000];

/// How many times each operation is timed.
const ROUNDS: usize = 5;

/// The number of keys in the `lock-all` table.
const DISTANT_KEYS: usize = 200;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Measure only this table (can be repeated)
    #[arg(long, value_name = "NAME")]
    part: Vec<Part>,
    /// The backends of the `features` table (can be repeated)
    #[arg(long, value_name = "NAME", default_value = "setnx")]
    backend: Vec<Backend>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Part {
    /// Each feature through the async API, the blocking API and lockctl
    Features,
    /// `lock_all` on each backend, with a network delay
    LockAll,
    /// `lock-file` beside `flock`
    Files,
    /// The requests per operation on Kubernetes and S3
    Registers,
}

/// A row of a table. A value is `None` if the backend doesn't support the operation.
#[derive(Deserialize, Serialize)]
pub(crate) struct Line {
    labels: Vec<String>,
    values: Vec<Option<f64>>,
}

impl Line {
    fn new(labels: &[&str], values: impl IntoIterator<Item = Option<f64>>) -> Self {
        let labels = labels.iter().map(|label| (*label).to_owned()).collect();
        let line = Self { labels, values: values.into_iter().collect() };
        eprintln!("{}", line.cells().join(" | "));
        line
    }

    pub(crate) fn cells(&self) -> Vec<String> {
        self.labels.iter().cloned().chain(self.values.iter().copied().map(cell)).collect()
    }
}

impl Part {
    fn header(self) -> &'static [&'static str] {
        match self {
            Self::Features => &["Operation", "Interface", "ms for N = 20", "200", "2,000"],
            Self::LockAll => &["Backend", "ms one by one", "ms with lock_all", "Ratio"],
            Self::Files => &["Measurement", "Ours", "flock"],
            Self::Registers => &["Operation", "Requests on Kubernetes", "On S3"],
        }
    }

    fn measure(self, backend: Backend) -> Result<Vec<Line>> {
        let runtime = Runtime::new()?;
        match self {
            Self::Features => features(&runtime, backend),
            Self::LockAll => {
                let backends = Backend::value_variants().iter().filter(|backend| **backend != Backend::Local);
                backends.map(|backend| distant_lock_all(&runtime, *backend)).collect()
            }
            Self::Files => files::measure(),
            Self::Registers => registers::measure(&runtime),
        }
    }
}

impl Args {
    pub(crate) fn run(&self) -> Result<()> {
        for part in if self.part.is_empty() { Part::value_variants() } else { &self.part } {
            let backends = if *part == Part::Features { &self.backend } else { &self.backend[..1] };
            for backend in backends {
                let mut table = Table::new();
                table.load_style(presets::ASCII_MARKDOWN).set_header(part.header());
                table.add_rows(part.measure(*backend)?.iter().map(Line::cells));
                let name = if *part == Part::Features { backend.package() } else { "" };
                println!("\n## {part:?} {name}\n\n{table}\n");
            }
        }
        Ok(())
    }
}

/// Measures the tables of the documentation.
pub(crate) fn tables() -> Result<BTreeMap<Part, Vec<Line>>> {
    Part::value_variants().iter().map(|part| Ok((*part, part.measure(Backend::Setnx)?))).collect()
}

fn features(runtime: &Runtime, backend: Backend) -> Result<Vec<Line>> {
    let setup = backend.setups().next().expect("every backend has a setup");
    let servers = Servers::start(setup)?;
    let urls = servers.urls()?;
    let locks: AnyLocker = runtime.block_on(locks::ours(setup, &urls, TTL))?;
    let mut lines = api::measure(runtime, &locks)?;
    if backend != Backend::Local {
        lines.extend(lockctl::measure(runtime, &locks, &locks::our_url(setup, &urls))?);
    }
    Ok(lines)
}

/// Compares acquiring free keys with one `lock` after another, and with `lock_all`.
fn distant_lock_all(runtime: &Runtime, backend: Backend) -> Result<Line> {
    let setup = backend.setups().next().expect("every backend has a setup");
    let servers = Servers::start(setup)?;
    let (proxies, urls) = start_proxies(&servers.urls()?)?;
    proxies.iter().for_each(|proxy| proxy.set(Direction::ToServer, Behaviour::Delay(DELAY)));
    let locks: AnyLocker = runtime.block_on(locks::ours(setup, &urls, TTL))?;
    let time = |keys_per_call: usize| {
        median_ms(|| {
            let keys = new_keys(DISTANT_KEYS);
            let start = Instant::now();
            let guards = keys.chunks(keys_per_call).map(|keys| runtime.block_on(locks.lock_all(keys)));
            let guards = guards.collect::<Result<Vec<_>, _>>()?;
            let elapsed = start.elapsed();
            runtime.block_on(futures_util::future::try_join_all(
                guards.into_iter().map(|guard| guard.release()),
            ))?;
            Ok(elapsed)
        })
    };
    let (one_by_one, together) = (time(1)?, time(DISTANT_KEYS)?);
    Ok(Line::new(
        &[&format!("`{}`", backend.package())],
        [one_by_one, together, one_by_one / together].map(Some),
    ))
}

fn new_keys(count: usize) -> Vec<&'static str> {
    (0..count).map(|_| new_key()).collect()
}

fn timed(work: impl FnOnce() -> Result<()>) -> Result<Duration> {
    let start = Instant::now();
    work().map(|()| start.elapsed())
}

/// Returns the median of the durations that `round` reports, in milliseconds.
fn median_ms(mut round: impl FnMut() -> Result<Duration>) -> Result<f64> {
    let mut times: Vec<Duration> = (0..ROUNDS).map(|_| round()).collect::<Result<_>>()?;
    times.sort_unstable();
    Ok(times[ROUNDS / 2].as_secs_f64() * 1e3)
}
