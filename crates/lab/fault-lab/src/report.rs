//! What came of a run, in the terminal and in a file.

use std::{fmt::Write, fs, path::Path, time::Duration};

use anyhow::{Context, Result};
use comfy_table::{Table, presets};

use crate::{
    backend::Backend,
    checker::{Faults, attempts},
    event::{MS, Nanos},
    planted::Plant,
    run::{Outcome, Verdict},
    scenarios::Cell,
};

fn sign(outcome: &Outcome) -> &'static str {
    match outcome.verdict {
        Verdict::Green => "ok",
        Verdict::Limit => "limit",
        Verdict::Violation => "BROKEN",
        Verdict::Invalid => "INVALID",
    }
}

/// Names cells, one a line.
pub(crate) fn list(cells: &[Cell]) -> String {
    let name = |cell: &Cell| {
        let limit =
            cell.expected.limit().map(|(_, why)| format!("  (known limitation: {why})")).unwrap_or_default();
        let quick = if cell.is_quick() { "  quick" } else { "" };
        let Cell { row, backend, .. } = cell;
        format!("{:>3} {:<8} {}{quick}{limit}\n", row.number, backend.to_string(), row.name)
    };
    cells.iter().map(name).collect::<String>() + &format!("{} scenarios", cells.len())
}

/// One line for a cell, and `shown` of the things that are wrong with it.
pub(crate) fn cell(outcome: &Outcome, shown: usize) -> String {
    let Outcome { cell, report, took, .. } = outcome;
    let counts = report.counts;
    let mut text = format!(
        "{:<7} {:>3} {:<8} {} ({:.1} s; {}+{}+{} lock cycles, {} faults, {} stale requests rejected{})",
        sign(outcome),
        cell.row.number,
        cell.backend.to_string(),
        cell.row.name,
        took.as_secs_f64(),
        counts.before,
        counts.cycles - counts.before - counts.after,
        counts.after,
        counts.faults,
        counts.refused,
        if outcome.repeated { ", retried" } else { "" },
    );
    let mut add = |line: String| text += &format!("\n        {line}");
    let start = outcome.events.first().map_or(0, |event| event.at);
    let ms = |at: Nanos| at.saturating_sub(start) / MS;
    for finding in report.findings.iter().take(shown) {
        add(format!("{} at {} ms: {}", finding.invariant.name(), ms(finding.at), finding.text));
    }
    if shown > 0 && report.findings.len() > shown {
        add(format!("and {} more", report.findings.len() - shown));
    }
    outcome.error.iter().for_each(|error| add(format!("the scenario did not finish: {error}")));
    text
}

/// The same with all that helps to understand it: what was broken, and who believed to hold what when it went wrong.
fn details(outcome: &Outcome, seed: u64) -> String {
    let mut text = cell(outcome, 12) + &format!("\n        {}", outcome.cell.command(seed));
    let start = outcome.events.first().map_or(0, |event| event.at);
    let span =
        |from: Nanos, to: Nanos| format!("{} to {} ms", (from - start) / MS, (to.max(start) - start) / MS);
    for fault in Faults::of(&outcome.events).0 {
        let (when, proofs) = (span(fault.began, fault.ended), fault.proofs.join("; "));
        write!(text, "\n        {when}: {}: {proofs}", fault.name).expect("a text takes all");
    }
    let blamed = outcome.report.findings.first().map_or(&[][..], |finding| &finding.attempts);
    for attempt in attempts(&outcome.events).iter().filter(|attempt| blamed.contains(&attempt.number)) {
        if let (Some((from, to)), Some((_, token))) = (attempt.belief(), attempt.acquired) {
            let (when, agent, lock) = (span(from, to), attempt.agent, &attempt.lock);
            write!(text, "\n        {when}: client {agent} considered {lock:?} held with token {token}")
                .expect("a text takes all");
        }
    }
    text + "\n\n"
}

/// Prints a line for a cell as it ends, and what is wrong with it.
pub(crate) fn line(outcome: &Outcome) {
    let shown = match outcome.verdict {
        Verdict::Green => 0,
        Verdict::Limit => 1,
        _ => 6,
    };
    println!("{}", cell(outcome, shown));
}

/// Prints the grid, writes the details to a file, and says whether every cell did as it must.
pub(crate) fn end(outcomes: &[Outcome], seed: u64, took: Duration, out: &Path) -> Result<bool> {
    let count = |verdict| outcomes.iter().filter(|outcome| outcome.verdict == verdict).count();
    let (broken, invalid) = (count(Verdict::Violation), count(Verdict::Invalid));
    let totals = format!(
        "{} passed, {} showed a known limitation, {broken} broke a guarantee, {invalid} invalid ({} scenarios)",
        count(Verdict::Green),
        count(Verdict::Limit),
        outcomes.len(),
    );
    println!("\n{}", grid(outcomes));
    write(outcomes, seed, &totals, out)?;
    println!("faults: {totals} in {:.0} s, seed {seed}", took.as_secs_f64());
    Ok(broken + invalid == 0)
}

/// Writes the details of all cells, and everything that happened in those that broke a promise.
pub(crate) fn write(outcomes: &[Outcome], seed: u64, totals: &str, out: &Path) -> Result<()> {
    fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
    let put = |name: &str, text: String| {
        let file = out.join(name);
        fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
        println!("Wrote {}", file.display());
        anyhow::Ok(())
    };
    let details = outcomes.iter().map(|outcome| details(outcome, seed)).collect::<String>();
    put("report.txt", format!("{totals}\n\n{details}"))?;
    for (index, outcome) in outcomes.iter().enumerate().filter(|(_, it)| it.verdict == Verdict::Violation) {
        let events = outcome.events.iter().map(serde_json::to_string);
        let all =
            events.chain(outcome.log.iter().map(serde_json::to_string)).collect::<Result<Vec<_>, _>>()?;
        let Cell { row, backend, .. } = outcome.cell;
        put(&format!("{}-{backend}-{index}.jsonl", row.number), all.join("\n") + "\n")?;
    }
    Ok(())
}

/// Faults by backends.
fn grid(outcomes: &[Outcome]) -> Table {
    let ran = |backend: &Backend| outcomes.iter().any(|outcome| outcome.cell.backend == *backend);
    let backends: Vec<_> = Backend::REAL.into_iter().filter(ran).collect();
    let mut rows: Vec<_> =
        outcomes.iter().map(|outcome| (outcome.cell.row.number, outcome.cell.row.name)).collect();
    rows.dedup();
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(
        ["".to_owned(), "fault".to_owned()].into_iter().chain(backends.iter().map(Backend::to_string)),
    );
    for (number, name) in rows {
        let signs = backends.iter().map(|backend| {
            let is_it =
                |outcome: &&Outcome| (outcome.cell.row.name, outcome.cell.backend) == (name, *backend);
            outcomes.iter().find(is_it).map_or("·", sign).to_owned()
        });
        table.add_row([number.to_string(), name.to_owned()].into_iter().chain(signs));
    }
    table
}

/// Prints what came of a planted bug.
pub(crate) fn planted(plant: &Plant, bad: &Outcome, good: &Outcome, is_caught: bool) {
    let (verdict, shown) = if is_caught { ("caught", 1) } else { ("MISSED", 5) };
    let found: Vec<_> = plant.finds.iter().map(|invariant| invariant.name()).collect();
    println!("{verdict:<7} {:?}, by {}", plant.bug, found.join(" or "));
    println!("  with the bug {}\n  without it   {}", cell(bad, shown), cell(good, 5));
}
