//! `cargo xtask bench --overload`: measures long backlogs, a full semaphore, and keys with many holders.
//!
//! Each row is measured in a new process. It therefore can't reuse the memory of an earlier row, and the process can
//! exit without draining its backlog.

mod measure;

use std::{
    env,
    process::{self, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use comfy_table::{Table, presets};
use serde::{Deserialize, Serialize};
use tokio::{runtime::Runtime, time};

use crate::{
    locks,
    setup::{Backend, Servers, Setup},
};
use measure::{Client, Kind, Measurement, Row};

const BACKENDS: [Backend; 5] =
    [Backend::Local, Backend::Setnx, Backend::Postgres, Backend::Etcd, Backend::Zk];

/// A row that takes longer than this has failed.
const ROW_TIMEOUT: Duration = Duration::from_secs(150);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Measure only this backend (can be repeated). Redlock is not supported
    #[arg(long, value_name = "NAME")]
    backend: Vec<Backend>,
    /// Measure only this part (can be repeated)
    #[arg(long, value_name = "NAME")]
    part: Vec<Part>,
    /// Use small sizes and short durations, which only shows that the benchmark works
    #[arg(long)]
    quick: bool,
    /// Measure one row in this process, and print it as JSON
    #[arg(long, hide = true)]
    orders: Option<String>,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize, ValueEnum)]
enum Part {
    /// The throughput and memory use with up to 1,000,000 waiting tasks
    Backlog,
    /// 2,000 calls per second to a full semaphore, for 30 seconds
    Refusals,
    /// The cost of one more permit or reader, with 10 and with 10,000 holders
    Holders,
}

impl Part {
    fn columns(self) -> &'static [&'static str] {
        match self {
            Self::Backlog => &["Waiting tasks", "Jobs/s", "Bytes per waiter"],
            Self::Refusals => &["Permits", "Refused calls/s", "Median", "99th percentile", "Maximum"],
            Self::Holders => &["Holders", "Mean cycle", "With 10 holders", "Ratio"],
        }
    }

    /// Returns the kind of lock and the number of waiters or holders for each row.
    fn rows(self, backend: Backend, is_quick: bool) -> Vec<(Kind, usize)> {
        let kinds: &[Kind] = match self {
            Self::Backlog => &[Kind::Lock, Kind::Reader, Kind::Permit],
            Self::Refusals => &[Kind::Permit],
            Self::Holders => &[Kind::Reader, Kind::Permit],
        };
        let sizes: &[usize] = match (self, backend) {
            _ if is_quick => &[100],
            (Self::Backlog, Backend::Etcd | Backend::Zk) => &[1_000, 100_000],
            (Self::Backlog, _) => &[1_000, 100_000, 1_000_000],
            (Self::Refusals | Self::Holders, _) => &[10_000],
        };
        kinds.iter().flat_map(|kind| sizes.iter().map(|size| (*kind, *size))).collect()
    }

    fn duration(self, is_quick: bool) -> Duration {
        match self {
            _ if is_quick => Duration::from_secs(1),
            Self::Backlog => Duration::from_secs(3),
            Self::Refusals => Duration::from_secs(30),
            Self::Holders => Duration::from_secs(2),
        }
    }
}

impl Args {
    pub(crate) fn run(&self) -> Result<()> {
        if let Some(orders) = &self.orders {
            let runtime = Runtime::new()?;
            let row = runtime.block_on(serde_json::from_str::<Orders>(orders)?.measure());
            println!("{}", serde_json::to_string(&row.map_err(|error| format!("{error:#}")))?);
            process::exit(0);
        }
        for backend in &self.backend {
            ensure!(
                BACKENDS.contains(backend),
                "the overload benchmark has no cases for {}",
                backend.package()
            );
        }
        let mut failures = 0;
        for part in if self.part.is_empty() { Part::value_variants() } else { &self.part } {
            failures += self.run_part(*part)?;
        }
        ensure!(failures == 0, "{failures} of the measurements failed, had failed calls or lost locks");
        Ok(())
    }

    /// Prints the table of `part`, and returns how many of its rows show a failure.
    fn run_part(&self, part: Part) -> Result<usize> {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN);
        table.set_header([&["Backend", "Kind"], part.columns(), &["Failed calls", "Lost locks"]].concat());
        let mut failures = 0;
        for backend in if self.backend.is_empty() { &BACKENDS[..] } else { &self.backend } {
            let setup = backend.setups().next().expect("every backend has a setup");
            let servers = Servers::start(setup)?;
            for (kind, size) in part.rows(*backend, self.quick) {
                eprint!("{part:?}, {setup}, {kind:?}: ");
                let duration = part.duration(self.quick);
                let orders = Orders { setup, urls: servers.urls()?, part, kind, size, duration };
                let row = orders.measure_in_child();
                failures += usize::from(!row.as_ref().is_ok_and(|row| row.failed + row.lost == 0));
                let cells = match row {
                    Ok(row) => {
                        [row.measurement.cells(), vec![row.failed.to_string(), row.lost.to_string()]].concat()
                    }
                    Err(error) => vec![size.to_string(), format!("failed: {error:#}")],
                };
                eprintln!("{}", cells.join(" | "));
                table.add_row([vec![setup.to_string(), format!("{kind:?}")], cells].concat());
            }
        }
        println!("\n## {part:?}\n\n{table}\n");
        Ok(failures)
    }
}

/// The results of one backend that the documentation shows.
#[derive(Deserialize, Serialize)]
pub(crate) struct Summary {
    pub(crate) backend: Backend,
    /// The jobs per second with 100,000 tasks waiting for a lock, for a shared lock and for a permit.
    pub(crate) backlog_rates: [f64; 3],
    /// The memory per waiting task, for the kind of lock that needs the most.
    pub(crate) bytes_per_task: f64,
    /// How many times longer a cycle takes with many readers, and with many held permits, than with few.
    pub(crate) slowdowns: [f64; 2],
}

/// Measures the [`Summary`] of each backend. Fails if a call fails or a lock is lost.
pub(crate) fn summaries() -> Result<Vec<Summary>> {
    let summary = |backend: Backend| {
        eprintln!("Measuring {} under overload", backend.package());
        let setup = backend.setups().next().expect("every backend has a setup");
        let servers = Servers::start(setup)?;
        let measure = |part: Part, kind: Kind, size: usize| {
            let orders =
                Orders { setup, urls: servers.urls()?, part, kind, size, duration: part.duration(false) };
            let Row { measurement, failed, lost } = orders.measure_in_child()?;
            ensure!(
                failed + lost == 0,
                "{setup}, {part:?}: {failed} calls failed and {lost} locks were lost"
            );
            Ok(measurement)
        };
        let mut summary =
            Summary { backend, backlog_rates: [0.0; 3], bytes_per_task: 0.0, slowdowns: [0.0; 2] };
        for (slowdown, kind) in summary.slowdowns.iter_mut().zip([Kind::Reader, Kind::Permit]) {
            let Measurement::Holders { with_many, with_few, .. } = measure(Part::Holders, kind, 10_000)?
            else {
                unreachable!("each part has its own kind of measurement");
            };
            *slowdown = with_many.div_duration_f64(with_few);
        }
        for (index, kind) in [Kind::Lock, Kind::Reader, Kind::Permit].into_iter().enumerate() {
            let Measurement::Backlog { rate, bytes_per_task, .. } = measure(Part::Backlog, kind, 100_000)?
            else {
                unreachable!("each part has its own kind of measurement");
            };
            summary.backlog_rates[index] = rate;
            summary.bytes_per_task = summary.bytes_per_task.max(bytes_per_task as f64);
        }
        Ok(summary)
    };
    BACKENDS.into_iter().map(summary).collect()
}

/// What to measure for one row.
#[derive(Deserialize, Serialize)]
struct Orders {
    setup: Setup,
    urls: Vec<String>,
    part: Part,
    kind: Kind,
    size: usize,
    duration: Duration,
}

impl Orders {
    fn measure_in_child(&self) -> Result<Row> {
        let output = Command::new(env::current_exe()?)
            .args(["overload", "--orders", &serde_json::to_string(self)?])
            .stderr(Stdio::inherit())
            .output()?;
        ensure!(output.status.success(), "the client ended with {}", output.status);
        serde_json::from_slice::<Result<Row, String>>(&output.stdout)?.map_err(anyhow::Error::msg)
    }

    async fn measure(self) -> Result<Row> {
        let row = async {
            let client =
                Client::new(locks::ours(self.setup, &self.urls, measure::TTL).await?, self.kind).await?;
            let measurement = match self.part {
                Part::Backlog => client.backlog(self.size, self.duration).await?,
                Part::Refusals => client.refusals(self.size, self.duration).await?,
                Part::Holders => client.holders(self.size, self.duration).await?,
            };
            Ok(client.finish(measurement).await)
        };
        time::timeout(ROW_TIMEOUT, row).await.with_context(|| format!("no result after {ROW_TIMEOUT:?}"))?
    }
}
