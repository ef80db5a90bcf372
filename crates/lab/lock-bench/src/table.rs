//! Formats a report as text: a table for each scenario, a line for each other case, and a table of goals.

use std::fmt::Write as _;

use comfy_table::{Table, presets};

use crate::{
    goals,
    results::{Case, Clients, Failure, Latency, Load, Measurement, Quartiles, Report, Row},
};

/// Explains the columns of the tables.
const LEGEND: &str = "\
A cycle is one lock and unlock. The first row of a table is usually the bare protocol: the fewest
requests that have the same effect. Ratios are medians over the rounds, with quartiles in parentheses.
Requests and client CPU time are per cycle. A handoff is the time from a release until the next waiter
has the lock. A wait is the duration of one acquire.
Unfairness is the most acquisitions by any task divided by the fewest.";

/// Formats the whole report.
pub(crate) fn render(report: &Report) -> String {
    let mut text = String::new();
    if !report.loads.is_empty() {
        _ = writeln!(text, "\n{LEGEND}");
    }
    for load in &report.loads {
        _ = writeln!(text, "\n{}\n{}", title(load), table(load));
    }
    for Measurement { setup, description, metrics } in &report.measurements {
        let digits = |value: f64| if value < 10.0 { 2 } else { 1 };
        let metrics: Vec<String> = metrics
            .iter()
            .map(|(name, value)| format!("{value:.*} {}", digits(*value), unit(name)))
            .collect();
        _ = writeln!(text, "{setup}, {description}: {}", metrics.join("; "));
    }
    let mut summary = Table::new();
    summary.load_style(presets::UTF8_FULL_CONDENSED).set_header(goals::HEADERS);
    for load in &report.loads {
        let delay = load.delay_ms.map_or_else(String::new, |ms| format!(", {ms} ms delay"));
        let name = format!("{}, concurrency {}{delay}", load.setup, load.tasks);
        summary.add_rows(goals::summary_row(load).map(|row| [name].into_iter().chain(row)));
    }
    if !summary.is_empty() {
        _ = writeln!(text, "\nThroughput goals (lock/unlock cycles per second)\n{summary}");
    }
    for skipped in &report.skipped {
        _ = writeln!(text, "not measured: {}: {}", skipped.name, skipped.reason);
    }
    for Failure { name, error } in &report.failures {
        _ = writeln!(text, "failed: {name}: {error}");
    }
    text
}

/// Returns the label that follows a metric in the text report. The names themselves are fields of the JSON report.
fn unit(name: &str) -> &str {
    match name {
        "requests/s to keep them" => "requests/s to renew them",
        "µs to acquire one more, p50" => "µs to acquire one more (p50)",
        "µs to acquire one more, p99" => "µs to acquire one more (p99)",
        "ms to the next holder, median" => "ms until the next client has the lock (median)",
        "at worst" => "ms at worst",
        "sold" => "acquired",
        "refused" => "gave up",
        "requests for one sold" => "requests per acquisition",
        "µs of the servers' processors for it" => "µs of server CPU per acquisition",
        "a later pair, by one of another key" => "times the cost of an uncontended key afterward",
        "mean busy permits" => "permits busy on average (goal: at least 13)",
        "shared to exclusive" => "times the throughput (goal: at least 10)",
        other => other,
    }
}

fn title(load: &Load) -> String {
    let Load { setup, tasks, .. } = load;
    let clients = match load.clients {
        Clients::Shared => "sharing one client",
        Clients::Each => "one client per task",
        Clients::Processes => "one process per task",
    };
    let delay = load
        .delay_ms
        .map_or_else(String::new, |ms| format!(", through a proxy that delays requests by {ms} ms"));
    match load.case {
        Case::Frozen => format!("{setup}: one task, one server unresponsive"),
        Case::Handover | Case::Fleet if *tasks > 1 => {
            format!("{setup}: {tasks} tasks competing for one key, {clients}{delay}")
        }
        Case::Work | Case::Long => {
            format!(
                "{setup}: {tasks} tasks holding one key for {:?} each, {clients}",
                load.case.hold().unwrap_or_default()
            )
        }
        Case::Keys => format!("{setup}: {tasks} task(s) with a new key per cycle, {clients}{delay}"),
        _ if *tasks == 1 => format!("{setup}: one task{delay}"),
        _ => format!("{setup}: {tasks} tasks on separate keys, {clients}{delay}"),
    }
}

fn table(load: &Load) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    let mut header =
        vec!["", "cycles/s", "this ÷ bare", "ours ÷ this", "cycle p50", "p99", "p99.9", "requests", "CPU"];
    if load.case.is_contended() {
        header.extend(["wait p99", "unfairness", "handoff p50", "p99"]);
    }
    if load.case == Case::Handover {
        header.extend(["handoff ÷ uncontended cycle", "this ÷ one task"]);
    }
    header.extend(load.rows.iter().find_map(|row| row.connections).map(|_| "connections"));
    table.set_header(header);
    table.add_rows(load.rows.iter().map(|row| columns(row, load)));
    for Failure { name, error } in &load.failures {
        table.add_row([name.clone(), format!("failed: {error}")]);
    }
    table
}

fn columns(row: &Row, load: &Load) -> Vec<String> {
    let ratio = |ratio: Option<Quartiles>| {
        ratio.map_or_else(String::new, |Quartiles { low, median, high }| {
            format!("{median:.2} ({low:.2}–{high:.2})")
        })
    };
    let number =
        |number: Option<f64>, digits| number.map_or_else(String::new, |value| format!("{value:.digits$}"));
    let mut columns = vec![row.name.clone(), format!("{:.0}", row.rate.median)];
    columns.extend([row.to_bare, row.ours_to_this].map(ratio));
    columns.extend([row.cycle.p50, row.cycle.p99, row.cycle.p999].map(format_micros));
    // The proxies run in the client's process, so its CPU time would include theirs.
    let cpu = if load.delay_ms.is_none() { format_micros(row.cpu_us) } else { String::new() };
    columns.extend([number(row.requests, 2), cpu]);
    if load.case.is_contended() {
        let percentile = |select: fn(&Latency) -> f64| {
            row.handoff.as_ref().map_or_else(String::new, |latency| format_micros(select(latency)))
        };
        columns.extend([
            format_micros(row.acquire.p99),
            number(row.unfairness, 2),
            percentile(|latency| latency.p50),
            percentile(|latency| latency.p99),
        ]);
    }
    if load.case == Case::Handover {
        columns.extend([row.to_uncontended, row.to_one_task].map(ratio));
    }
    columns.extend(row.connections.map(|count| count.to_string()));
    columns
}

/// Formats a number of microseconds with a suitable unit.
pub(crate) fn format_micros(us: f64) -> String {
    match us {
        us if us < 1.0 => format!("{:.0} ns", us * 1e3),
        us if us < 10.0 => format!("{us:.1} µs"),
        us if us < 1e3 => format!("{us:.0} µs"),
        us if us < 1e4 => format!("{:.1} ms", us / 1e3),
        us if us < 1e6 => format!("{:.0} ms", us / 1e3),
        us => format!("{:.1} s", us / 1e6),
    }
}
