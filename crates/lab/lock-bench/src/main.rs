//! Benchmarks our backends against their bare protocols and other libraries. `cargo xtask bench` and
//! `cargo xtask choose` build and run this program.
//!
//! - A *setup* is a backend and its number of servers, such as Redlock on five Redis servers.
//! - A *subject* is a lock implementation for a setup: ours, another library, or the bare protocol, which sends the
//!   fewest requests that have the same effect.
//! - A *case* is a kind of measurement, such as the handoff of a contended key.
//!
//! Each round runs all subjects of a setup one after another under the same load. Subjects are compared by their
//! ratios within a round, so that noise affects them all alike.

mod agent;
mod bench;
mod choose;
mod clock;
mod cold;
mod docs;
mod features;
mod goals;
mod load;
mod locks;
mod number;
mod overhead;
mod overload;
mod plan;
mod results;
mod sample;
mod setup;
mod sharing;
mod subject;
mod table;
mod trips;
mod writes;

use std::{fs, path::PathBuf, process::ExitCode};

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(about)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Benchmark the backends against their bare protocols and other libraries
    Run(Box<Run>),
    /// Measure long backlogs, a full semaphore, and keys with many holders
    Overload(overload::Args),
    /// Time the features other than single locks, at three sizes and through each interface
    Features(features::Args),
    /// Measure the figures of the documentation, and write its tables and chart
    Docs(docs::Args),
    /// Simulate your workload on your own servers and recommend a backend
    Choose(Box<choose::command::Args>),
    /// Run a benchmark client in a separate process
    #[command(hide = true)]
    Agent {
        /// What to do
        orders: String,
    },
}

#[derive(clap::Args)]
struct Run {
    #[command(flatten)]
    plan: plan::Plan,
    /// Write all results to FILE as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Write the tables to FILE as an HTML page
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// The command line to record in the report
    #[arg(long, value_name = "TEXT")]
    called: Option<String>,
}

impl Run {
    fn run(&self) -> Result<()> {
        let command_line =
            self.called.clone().unwrap_or_else(|| std::env::args().collect::<Vec<_>>().join(" "));
        let report = bench::run(&self.plan, command_line)?;
        let text = table::render(&report);
        println!("{text}");
        let text = text.replace('&', "&amp;").replace('<', "&lt;");
        let page =
            format!("<!doctype html><meta charset=\"utf-8\"><title>{}</title><pre>{text}", report.command);
        let json = serde_json::to_string_pretty(&report)?;
        for (file, text) in [(&self.json, json), (&self.html, page)] {
            if let Some(file) = file {
                fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))?;
            }
        }
        let failures = report.failure_count();
        ensure!(failures == 0, "{failures} of the measurements failed; the report above shows the errors");
        ensure!(
            !report.loads.is_empty() || !report.measurements.is_empty(),
            "nothing was measured, because the selected cases don't apply to the selected backends; \
             choose another --case or --backend"
        );
        Ok(())
    }
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Run(run) => run.run(),
        Command::Overload(overload) => overload.run(),
        Command::Features(features) => features.run(),
        Command::Docs(docs) => docs.run(),
        Command::Choose(choose) => choose.run(),
        Command::Agent { orders } => agent::serve(&orders),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
