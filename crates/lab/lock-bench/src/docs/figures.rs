//! The results that the documentation shows, and how to look one up.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::{
    overload::Summary,
    results::{Case, Clients, Report, Row},
    setup::Backend,
    subject::Role,
};

/// The backends, in the order of the documentation.
pub(super) const BACKENDS: [Backend; 6] =
    [Backend::Setnx, Backend::Redlock, Backend::Postgres, Backend::Etcd, Backend::Zk, Backend::Local];

/// Identifies one of the loads that were measured on each backend.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Workload {
    case: Case,
    tasks: usize,
    clients: Clients,
    delay_ms: Option<u64>,
}

impl Workload {
    pub(super) fn separate_keys(tasks: usize) -> Self {
        Self { case: Case::Keys, tasks, clients: Clients::Shared, delay_ms: None }
    }

    pub(super) fn one_key(case: Case, clients: Clients) -> Self {
        Self { case, tasks: 16, clients, delay_ms: None }
    }

    pub(super) fn delayed(self) -> Self {
        Self { delay_ms: Some(1), ..self }
    }
}

#[derive(Deserialize, Serialize)]
pub(super) struct Figures {
    pub(super) report: Report,
    pub(super) overload: Vec<Summary>,
}

impl Figures {
    /// Returns the results of the subjects with `role`. There are none if the workload doesn't apply to them.
    pub(super) fn rows(
        &self,
        backend: Backend,
        workload: Workload,
        role: Role,
    ) -> impl Iterator<Item = &Row> {
        let loads = self.report.loads.iter().filter(move |load| {
            let measured = Workload {
                case: load.case,
                tasks: load.tasks,
                clients: load.clients,
                delay_ms: load.delay_ms,
            };
            load.setup.backend == backend && measured == workload
        });
        loads.flat_map(|load| &load.rows).filter(move |row| row.role == role)
    }

    pub(super) fn ours(&self, backend: Backend, workload: Workload) -> Option<&Row> {
        self.rows(backend, workload, Role::Ours).next()
    }

    /// Returns a metric of the measurement whose description contains `case`.
    pub(super) fn metric(&self, backend: Backend, case: &str, name: &str) -> Option<f64> {
        let mut all = self.report.measurements.iter();
        let found = all.find(|found| found.setup.backend == backend && found.description.contains(case))?;
        found.metrics.get(name).copied()
    }

    /// Returns the version of `server`, without the details of its package.
    pub(super) fn version(&self, server: &str) -> Result<&str> {
        let version = self.report.versions.get(server).and_then(|version| version.split(' ').next());
        version.with_context(|| format!("the results have no version of {server}"))
    }
}

/// Formats `value` with up to three significant digits, because further digits would only be noise.
pub(super) fn number(value: f64) -> String {
    match value {
        0.0 => "0".to_owned(),
        ..9.995 => format!("{value:.2}"),
        ..99.95 => format!("{value:.1}"),
        _ => {
            let unit = 10_f64.powf(value.log10().floor() - 2.0);
            let mut digits = format!("{:.0}", (value / unit).round() * unit);
            for position in (1..digits.len() - 2).rev().step_by(3) {
                digits.insert(position, ',');
            }
            digits
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn numbers_are_rounded_and_grouped() {
        let formatted = [0.0, 0.054, 9.999, 99.96, 999.6, 123_456.0, 25_930_000.0].map(super::number);
        assert_eq!(formatted, ["0", "0.05", "10.0", "100", "1,000", "123,000", "25,900,000"]);
    }
}
