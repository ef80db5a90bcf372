//! The rows of each table in the documentation. The headers are in the pages.

use anyhow::{Context, Result, bail, ensure};

use super::{
    figures::{BACKENDS, Figures},
    page::Rows,
};
use crate::{
    cold,
    features::{Line, Part},
    locks::RECOMMENDED_REDIS,
    number::{NONE, cell},
    plan::Scenario,
    results::{Clients, Row},
    setup::Backend,
    subject::Role,
    writes,
};

/// Returns the rows of the table `name`.
pub(super) fn rows(figures: &Figures, name: &str) -> Result<Rows> {
    let [one, many] = [1, 64].map(Scenario::new_keys);
    let [shared, each] = [Clients::Shared, Clients::Each].map(Scenario::one_key);
    let separate = [one, many, one.delayed(), many.delayed()];
    let contended = [shared, each, shared.delayed(), each.delayed()];
    let reused = [1, 64].map(Scenario::reused_keys);
    let rate = |row: &Row| Some(row.rate.median);
    let part = |part: Part| figures.features.get(&part).into_iter().flatten().map(Line::cells).collect();
    let rows = match name {
        "machine" => {
            let mut row = vec![figures.report.machine.clone()];
            for server in ["Redis", "PostgreSQL", "MySQL", "etcd", "ZooKeeper"] {
                row.push(figures.version(server)?.to_owned());
            }
            vec![row]
        }
        "headline" => {
            let redis = row(Backend::Setnx, None, [redis_rate(figures, RECOMMENDED_REDIS, many)]);
            let mut rows = vec![redis.context("there is no result for Redis with the recommended settings")?];
            rows.extend(ours(figures, &[Backend::Postgres, Backend::Mysql, Backend::Etcd], &[many], rate));
            rows
        }
        "redis" => redis_deployments(figures),
        "fleet" => ours(figures, &BACKENDS, &Scenario::fleets(), rate),
        "throughput" => (BACKENDS.into_iter())
            .flat_map(|backend| {
                let ours = |scenario: Scenario| figures.ours(backend, scenario).and_then(rate);
                let reused = reused.map(ours).into_iter().chain([None, None]);
                [row(backend, Some("new"), separate.map(ours)), row(backend, Some("reused"), reused)]
            })
            .flatten()
            .collect(),
        "reused ratios" => ratios(figures, Role::OtherLibrary, &reused),
        "features" => part(Part::Features),
        "lock_all" => part(Part::LockAll),
        "files" => part(Part::Files),
        "registers" => part(Part::Registers),
        "throughput ratios" => ratios(figures, Role::OtherLibrary, &separate),
        "contended" => ours(figures, &BACKENDS, &contended, rate),
        "contended ratios" => ratios(figures, Role::OtherLibrary, &contended),
        "baselines" => {
            [Role::BareProtocol, Role::ScriptsOnly].map(|role| ratios(figures, role, &separate)).concat()
        }
        "requests" => ours(figures, &BACKENDS, &[one, many, shared, each], |row| row.requests),
        "waiting" => waiting(figures, Scenario::work(Clients::Each)),
        "long holds" => waiting(figures, Scenario::long_work()),
        "cold start" => metrics(figures, &cold::METRICS.map(|name| ("cold start", name))),
        "writes" => bytes_written(figures)?,
        "handoff" => metrics(
            figures,
            &[("handoff", "round trips between lockers"), ("handoff", "round trips within one locker")],
        ),
        "permits" => {
            metrics(figures, &[("permits", "mean busy permits"), ("permits", "mean permits in use")])
        }
        "readers" => {
            metrics(figures, &[("readers", "cycles/s with lock"), ("readers", "cycles/s with lock_shared")])
        }
        "memory" => metrics(
            figures,
            &[
                ("held", "bytes each"),
                ("held", "requests/s to keep them"),
                ("held", "lost"),
                ("wait", "bytes each"),
            ],
        ),
        "recovery" => metrics(figures, &[("death", "ms to the next holder, median"), ("death", "at worst")]),
        "backlog" => (figures.overload.iter())
            .filter_map(|found| {
                row(
                    found.backend,
                    None,
                    found.backlog_rates.into_iter().chain([found.bytes_per_task]).map(Some),
                )
            })
            .collect(),
        "holders" => figures
            .overload
            .iter()
            .filter_map(|found| row(found.backend, None, found.slowdowns.map(Some)))
            .collect(),
        _ => bail!("there is no table {name:?}"),
    };
    // Otherwise, renaming a metric would silently empty its column.
    for column in 0..rows.first().map_or(0, Vec::len) {
        ensure!(
            rows.iter().any(|row| row[column] != NONE),
            "column {} of {name:?} has no results",
            column + 1
        );
    }
    Ok(rows)
}

/// Returns a row for each of `backends`, with a column for each scenario.
fn ours(
    figures: &Figures,
    backends: &[Backend],
    scenarios: &[Scenario],
    select: fn(&Row) -> Option<f64>,
) -> Rows {
    let values = |backend| scenarios.iter().map(move |scenario| select(figures.ours(backend, *scenario)?));
    backends.iter().filter_map(|backend| row(*backend, None, values(*backend))).collect()
}

/// Returns a row for each subject with `role`, with our throughput divided by its throughput in each scenario.
fn ratios(figures: &Figures, role: Role, scenarios: &[Scenario]) -> Rows {
    let mut rows = Rows::new();
    for backend in BACKENDS {
        // Every subject is measured with one task.
        for Row { name, .. } in figures.rows(backend, Scenario::new_keys(1), role) {
            let ratio = |scenario: &Scenario| {
                Some(
                    figures
                        .rows(backend, *scenario, role)
                        .find(|row| row.name == *name)?
                        .ours_to_this?
                        .median,
                )
            };
            rows.extend(row(backend, Some(name), scenarios.iter().map(ratio)));
        }
    }
    rows
}

fn redis_deployments(figures: &Figures) -> Rows {
    let scenarios = Scenario::redis_deployments();
    let row = |Row { name, .. }: &Row| {
        let cells = scenarios.map(|scenario| cell(redis_rate(figures, name, scenario)));
        [name.clone()].into_iter().chain(cells).collect()
    };
    figures.redis_deployments(scenarios[0]).map(row).collect()
}

fn redis_rate(figures: &Figures, deployment: &str, scenario: Scenario) -> Option<f64> {
    Some(figures.redis_deployments(scenario).find(|row| row.name == deployment)?.rate.median)
}

/// Compares the throughput, the waiting time and the fairness of tasks that hold a key for a while.
fn waiting(figures: &Figures, scenario: Scenario) -> Rows {
    let mut rows = Rows::new();
    for backend in BACKENDS {
        for found in figures.libraries(backend, scenario) {
            let name = if found.role == Role::Ours { "ours" } else { &found.name };
            rows.extend(row(
                backend,
                Some(name),
                [Some(found.rate.median), Some(found.acquire.p99 / 1e3), found.unfairness],
            ));
        }
    }
    rows
}

/// Returns a row for each metric of the `writes` case, with a column for each number of lockers.
fn bytes_written(figures: &Figures) -> Result<Rows> {
    let metrics = [
        (Backend::Postgres, "WAL", writes::WAL),
        (Backend::Postgres, "Table growth", writes::TABLE_GROWTH),
        (Backend::Mysql, "Binary log", writes::BINARY_LOG),
    ];
    let row = |(backend, label, name)| {
        let values = writes::LOCKERS.map(|count| figures.metric(backend, &writes::description(count), name));
        row(backend, Some(label), values).with_context(|| format!("there are no results for the {name}"))
    };
    metrics.into_iter().map(row).collect()
}

/// Returns a row for each backend. Each column is a pair of arguments for [`Figures::metric`].
fn metrics(figures: &Figures, columns: &[(&str, &str)]) -> Rows {
    let values = |backend| columns.iter().map(move |(case, name)| figures.metric(backend, case, name));
    BACKENDS.into_iter().filter_map(|backend| row(backend, None, values(backend))).collect()
}

/// Formats a row, unless it has no values.
fn row(
    backend: Backend,
    subject: Option<&str>,
    values: impl IntoIterator<Item = Option<f64>>,
) -> Option<Vec<String>> {
    let cells: Vec<String> = values.into_iter().map(cell).collect();
    let labels = [format!("`{}`", backend.package())].into_iter().chain(subject.map(str::to_owned));
    cells.iter().any(|cell| cell != NONE).then(|| labels.chain(cells).collect())
}
