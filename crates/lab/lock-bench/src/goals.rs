//! Each backend's throughput goal relative to the fastest other library, and whether a run met it.

use crate::{
    results::{Case, Load, Row},
    setup::{Backend, Setup},
    subject::Role,
};

/// The column headers of the goals table.
pub(crate) const HEADERS: [&str; 7] =
    ["", "ours", "fastest other library", "ours ÷ other", "goal", "bare protocol", "our scripts only"];

/// Returns the minimum ratio of our throughput to that of the fastest other library, if this load has a goal.
fn goal(load: &Load) -> Option<f64> {
    use Backend::{Etcd, Postgres, Redlock, Setnx, Zk};
    // Proxies without a delay only measure the overhead of the proxies themselves.
    if load.case != Case::Keys || load.delay_ms == Some(0) || load.setup == Setup::FAILOVER {
        return None;
    }
    match (load.setup.backend, load.tasks) {
        (Setnx, 1) => Some(0.9),
        (Setnx, 64 | 256) => Some(1.0),
        (Redlock, 64 | 256) => Some(0.9),
        (Redlock | Etcd | Zk, 1) => Some(0.95),
        (Etcd, 256) => Some(4.0),
        (Zk, 256) | (Postgres, 64) => Some(2.0),
        _ => None,
    }
}

/// Returns the columns that follow the load's name in the goals table, or `None` if it has no goal. Our lock can only
/// beat the bare protocol, or our scripts without a locker, by batching requests.
pub(crate) fn summary_row(load: &Load) -> Option<[String; 6]> {
    let goal = goal(load)?;
    let rows_with = |role| load.rows.iter().filter(move |row| row.role == role);
    let rate = |row: Option<&Row>| row.map_or_else(String::new, |row| format!("{:.0}", row.rate.median));
    let ratios =
        rows_with(Role::OtherLibrary).filter_map(|library| Some((library, library.ours_to_this?.median)));
    let [library, ratio, outcome] = match ratios.min_by(|a, b| a.1.total_cmp(&b.1)) {
        Some((library, ratio)) => {
            let outcome = if ratio < goal { "missed" } else { "met" };
            [format!("{} {}", library.name, rate(Some(library))), format!("{ratio:.2}"), outcome.to_owned()]
        }
        None => [String::new(), String::new(), "no other library".to_owned()],
    };
    // The subject that failed may have been ours, or the fastest other library.
    let outcome = if load.failures.is_empty() { &outcome } else { "unknown, a measurement failed" };
    let [ours, bare, scripts] =
        [Role::Ours, Role::BareProtocol, Role::ScriptsOnly].map(|role| rate(rows_with(role).next()));
    Some([ours, library, ratio, format!("{goal}: {outcome}"), bare, scripts])
}
