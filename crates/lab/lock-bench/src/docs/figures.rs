//! The results that the documentation shows, and how to look one up.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::{
    features::{Line, Part},
    overload::Summary,
    plan::Scenario,
    results::{Load, Report, Row},
    setup::{Backend, Setup},
    subject::Role,
};

/// The backends, in the order of the documentation.
pub(super) const BACKENDS: [Backend; 7] = [
    Backend::Setnx,
    Backend::Redlock,
    Backend::Postgres,
    Backend::Mysql,
    Backend::Etcd,
    Backend::Zk,
    Backend::Local,
];

#[derive(Deserialize, Serialize)]
pub(super) struct Figures {
    pub(super) report: Report,
    pub(super) overload: Vec<Summary>,
    pub(super) features: BTreeMap<Part, Vec<Line>>,
}

impl Figures {
    /// Returns the results of the subjects with `role`. There are none if the scenario doesn't apply to them.
    pub(super) fn rows(
        &self,
        backend: Backend,
        scenario: Scenario,
        role: Role,
    ) -> impl Iterator<Item = &Row> {
        let loads = self
            .loads(scenario)
            .filter(move |load| load.setup.backend == backend && load.setup != Setup::FAILOVER);
        loads.flat_map(|load| &load.rows).filter(move |row| row.role == role)
    }

    /// Returns the results of the `failover` case.
    pub(super) fn redis_deployments(&self, scenario: Scenario) -> impl Iterator<Item = &Row> {
        self.loads(scenario).filter(|load| load.setup == Setup::FAILOVER).flat_map(|load| &load.rows)
    }

    fn loads(&self, scenario: Scenario) -> impl Iterator<Item = &Load> {
        self.report.loads.iter().filter(move |load| {
            let proxy_delay = load.delay_ms.map(Duration::from_millis);
            scenario == Scenario { case: load.case, tasks: load.tasks, clients: load.clients, proxy_delay }
        })
    }

    pub(super) fn ours(&self, backend: Backend, scenario: Scenario) -> Option<&Row> {
        self.rows(backend, scenario, Role::Ours).next()
    }

    /// Returns our result, followed by those of the other libraries.
    pub(super) fn libraries(&self, backend: Backend, scenario: Scenario) -> impl Iterator<Item = &Row> {
        self.ours(backend, scenario).into_iter().chain(self.rows(backend, scenario, Role::OtherLibrary))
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
