//! Checks the selected models, shows the progress, and prints a table of the results.

use std::{process::ExitCode, time::Duration};

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use lock_model::{Entry, Report, catalogue, traces};

/// Model-check the lock protocols
#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Check all models, including the slow ones
    All,
    /// Check only the models that finish in seconds
    Quick,
    /// Check models by name (such as A1) or by prefix (such as A)
    Only {
        /// Model names or prefixes
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Check models and save their shortest counterexamples in traces/
    Keep {
        /// Model names or prefixes (default: all models)
        names: Vec<String>,
    },
}

fn main() -> ExitCode {
    match run(Cli::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<()> {
    let is_named = |entry: &Entry, names: &[String]| names.iter().any(|name| entry.id.starts_with(&**name));
    let mut entries = catalogue();
    entries.retain(|entry| match &command {
        Command::All => true,
        Command::Quick => !entry.is_slow,
        Command::Only { names } => is_named(entry, names),
        Command::Keep { names } => names.is_empty() || is_named(entry, names),
    });
    ensure!(!entries.is_empty(), "no model matches that name");
    let mut table = "| model | description | expected | result | states | depth | time |\n\
                     |---|---|---|---|--:|--:|--:|\n"
        .to_owned();
    let mut failed = 0;
    for (entry, number) in entries.iter().zip(1..) {
        let bar = bar(format!("[{number}/{}] {} {}", entries.len(), entry.id, entry.title));
        let result = entry.check(&|states| bar.set_position(states as u64));
        bar.finish_and_clear();
        let result = result.and_then(|report| {
            for (rule, trace) in entry.violated.iter().map(|rule| (rule, &report.counterexamples[rule])) {
                if matches!(command, Command::Keep { .. }) {
                    traces::save(entry.id, rule, trace)?;
                }
                ensure!(
                    traces::load(entry.id, rule)? == *trace,
                    "the counterexample for {rule:?} differs from the saved trace; update it with `lock-model keep`"
                );
            }
            Ok(report)
        });
        match &result {
            Ok(Report { states, time, .. }) => {
                println!("{:4} as expected, {states} states in {time:.1?}", entry.id)
            }
            Err(error) => println!("{:4} NOT as expected: {error:#}", entry.id),
        }
        failed += usize::from(result.is_err());
        table += &row(entry, &result);
    }
    println!("\n{table}");
    ensure!(failed == 0, "{failed} of {} models did not give the expected result", entries.len());
    Ok(())
}

fn row(entry: &Entry, result: &Result<Report>) -> String {
    let Entry { id, title, violated, satisfied, .. } = entry;
    let expected = match (violated, &**satisfied) {
        ([], _) => "all properties hold".to_owned(),
        (violated, []) => format!("violates *{}*", violated.join("*, *")),
        (violated, satisfied) => {
            format!("violates *{}*; satisfies *{}*", violated.join("*, *"), satisfied.join("*, *"))
        }
    };
    let Ok(Report { states, depth, time, counterexamples, .. }) = result else {
        return format!("| {id} | {title} | {expected} | **not as expected** | | | |\n");
    };
    let steps: Vec<_> = violated.iter().map(|rule| counterexamples[rule].len().to_string()).collect();
    let found = match violated {
        [] => "no violation".to_owned(),
        _ => format!("counterexample in {} steps", steps.join(" and ")),
    };
    format!("| {id} | {title} | {expected} | {found} | {states} | {depth} | {:.1} s |\n", time.as_secs_f64())
}

fn bar(message: String) -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {msg}: {human_pos} states, {elapsed}");
    let bar =
        ProgressBar::new_spinner().with_style(style.expect("the template is valid")).with_message(message);
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}
