//! Runs benchmarks that only take seconds, in process and on a real Redis server.

use std::{fs, process::Command};

use anyhow::Result;
use serde_json::Value;

/// Runs a benchmark on a single Redis server, and returns its JSON report and its output.
fn measure(args: &str) -> Result<(Value, String)> {
    let dir = tempfile::tempdir()?;
    let [json, html] = ["report.json", "report.html"].map(|name| dir.path().join(name));
    let output = Command::new(env!("CARGO_BIN_EXE_lock-bench"))
        .args("run --quick --backend setnx --rounds 1 --slice 400".split(' ').chain(args.split(' ')))
        .args(["--json".as_ref(), json.as_os_str(), "--html".as_ref(), html.as_os_str()])
        .output()?;
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{printed}");
    assert!(fs::read_to_string(html)?.contains("lock-setnx"), "{printed}");
    Ok((serde_json::from_slice(&fs::read(json)?)?, printed))
}

fn row<'a>(load: &'a Value, role: &str) -> &'a Value {
    let rows = load["rows"].as_array().expect("there are rows");
    rows.iter().find(|row| row["role"] == role).unwrap_or_else(|| panic!("no {role}: {load}"))
}

#[test]
fn each_case_reports_its_metrics() -> Result<()> {
    let cases = "--case uncontended --case handover --case work --case recovery --case contest";
    let (report, printed) = measure(&format!("--contenders 1 --contenders 2 {cases}"))?;
    let number =
        |value: &Value| value.as_f64().unwrap_or_else(|| panic!("{value} is not a number: {printed}"));
    let loads = report["loads"].as_array().expect("there are loads");
    for role in ["floor", "raw", "ours", "peer"] {
        let row = row(&loads[0], role);
        assert!(number(&row["rate"]["median"]) > 0.0 && row["to_floor"].is_object(), "{row}");
        // An acquire and a release, and nothing else.
        assert!((1.9..2.2).contains(&number(&row["requests"])), "{row}");
    }
    let contended = loads.iter().find(|load| load["tasks"] == 2).expect("one load has two contenders");
    let ours = row(contended, "ours");
    assert!(ours["handover"].is_object() && ours["to_alone"].is_object() && ours["overlaps"] == 0, "{ours}");
    let work = row(loads.iter().find(|load| load["case"] == "work").expect("one load does work"), "ours");
    assert!(number(&work["acquire"]["p99"]) > 1000.0, "a waiter is behind a hold of 1 ms: {work}");
    assert!(printed.contains("wait p99"), "{printed}");
    // A dead holder's key is only freed when its lease expires, and that was renewed at most a third of the TTL ago.
    let metrics = |index: usize| &report["burdens"][index]["figures"];
    assert!(number(&metrics(0)["ms to the next holder, median"]) > 500.0, "{printed}");
    let contest = metrics(1);
    let [won, gave_up, requests] =
        ["sold", "refused", "requests for one sold"].map(|name| number(&contest[name]));
    assert!(won > 0.0 && gave_up == 199.0 * won, "{contest}");
    assert!((requests - 2.0) / 199.0 < 1.01, "a try_lock on a busy key needs one request: {contest}");
    Ok(())
}

#[test]
fn keys_case_runs_with_and_without_network_delay() -> Result<()> {
    let (report, printed) = measure("--case keys --tasks 1 --tasks 8")?;
    let loads = report["loads"].as_array().expect("there are loads");
    let delay_and_tasks =
        |load: &Value| (load["delay_ms"].as_u64(), load["tasks"].as_u64().unwrap_or_default());
    let found: Vec<_> = loads.iter().map(delay_and_tasks).collect();
    assert_eq!(found, [(None, 1), (None, 8), (Some(0), 1), (Some(1), 1), (Some(1), 8)]);
    let delayed = &row(&loads[3], "ours")["pair"]["p50"];
    assert!(delayed.as_f64() > Some(2000.0), "two requests are delayed by 1 ms each: {delayed}");
    let goal = printed.lines().find(|line| line.contains("Redis, concurrency 1, 1 ms delay"));
    assert!(goal.is_some_and(|line| line.contains("rslock") && line.contains("0.9: m")), "{printed}");
    Ok(())
}

#[test]
fn run_fails_if_no_case_applies_to_the_backend() -> Result<()> {
    let args = ["run", "--backend", "local", "--case", "held"];
    let output = Command::new(env!("CARGO_BIN_EXE_lock-bench")).args(args).output()?;
    assert!(!output.status.success(), "{output:?}");
    assert!(String::from_utf8(output.stderr)?.contains("nothing was measured"));
    Ok(())
}

#[test]
fn overload_prints_every_row_and_rejects_a_backend_without_cases() -> Result<()> {
    let run = |backend: &str| {
        Command::new(env!("CARGO_BIN_EXE_lock-bench"))
            .args(["overload", "--quick", "--backend", backend])
            .output()
    };
    let output = run("local")?;
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8(output.stdout)?.matches("| in process").count(), 6);
    assert!(!run("redlock")?.status.success());
    Ok(())
}
