//! `cargo xtask bench --docs`: measures the figures of the documentation, and writes its tables and chart.

mod chart;
mod figures;
mod page;
mod tables;

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use test_cluster::tools::workspace_root;

use crate::{bench, features, locks, overload, plan::Plan, results::Skipped, table};
use figures::Figures;

/// The results of the run that the documentation shows.
const FIGURES: &str = "crates/lab/lock-bench/figures.json";

const CHART: &str = "docs/throughput.svg";
const PAGES: [&str; 4] =
    ["README.md", "README.zh-CN.md", "docs/performance.md", "docs/internals/benchmarks.md"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Write the tables and the chart from the saved results, without measuring again
    #[arg(long)]
    saved: bool,
}

impl Args {
    pub(crate) fn run(&self) -> Result<()> {
        if !self.saved {
            if let Some(Skipped { name, reason }) = locks::missing_programs().next() {
                bail!("cannot compare with {name}: {reason}");
            }
            let features = features::tables()?;
            let overload = overload::summaries()?;
            let report = bench::run(&Plan::for_docs(), "cargo xtask bench --docs".to_owned())?;
            println!("{}", table::render(&report));
            ensure!(
                report.is_complete(),
                "a measurement failed or was skipped (see above), so no file was changed"
            );
            write(FIGURES, &(serde_json::to_string(&Figures { report, overload, features })? + "\n"))?;
        }
        render()?.iter().try_for_each(|(path, text)| write(path, text))?;
        println!("Check that the text around the tables still agrees with them");
        Ok(())
    }
}

/// Returns the path and the contents of each file that shows the saved figures.
fn render() -> Result<Vec<(&'static str, String)>> {
    let figures: Figures =
        serde_json::from_str(&read(FIGURES)?).with_context(|| format!("cannot parse {FIGURES}"))?;
    let mut files = vec![(CHART, chart::render(&figures)?)];
    for path in PAGES {
        let text = page::fill(&read(path)?, |name| tables::rows(&figures, name));
        files.push((path, text.with_context(|| format!("cannot update {path}"))?));
    }
    Ok(files)
}

fn read(path: &str) -> Result<String> {
    fs::read_to_string(workspace_root().join(path)).with_context(|| format!("cannot read {path}"))
}

fn write(path: &str, text: &str) -> Result<()> {
    println!("Writing {path}");
    fs::write(workspace_root().join(path), text).with_context(|| format!("cannot write {path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documentation_shows_the_saved_figures() -> Result<()> {
        for (path, text) in render()? {
            assert!(
                read(path)?.lines().eq(text.lines()),
                "{path} differs from {FIGURES}; run `cargo run -p lock-bench -- docs --saved`"
            );
        }
        Ok(())
    }
}
