//! One run of the conformance suite, and the variants with which each backend runs it.

use std::{ffi::OsString, fmt, path::PathBuf};

use crate::{
    runner::Job,
    util::{
        artifacts::Program,
        progress::file_name,
        workspace::{self, Tier},
    },
};

/// Selects how the suite's clients authenticate.
const LOGINS: &str = "LOCK_TEST_LOGINS";

/// Selects the backend of the clusters under `lock-sharded`, which is a single Redis by default.
pub(super) const SHARDS: &str = "LOCK_TEST_SHARDS";

/// Makes the clients hold a secondary lock too.
const SECONDARY: &str = "LOCK_TEST_SECONDARY";

/// Gives Redis two replicas.
const REPLICAS: &str = "LOCK_TEST_REPLICAS";

/// Names the file to which the suite appends one line of JSON per test.
const REPORT: &str = "LOCK_CONFORMANCE_REPORT";

/// The runs besides each backend's plain one: the backend, a variable, its value, and the tier.
const VARIANTS: [(&str, &str, &str, Tier); 16] = [
    ("lock-etcd", LOGINS, "simple", Tier::Full),
    ("lock-etcd", LOGINS, "jwt", Tier::Full),
    ("lock-redlock", LOGINS, "login", Tier::Full),
    ("lock-setnx", LOGINS, "login", Tier::Full),
    ("lock-setnx", SECONDARY, "secondary", Tier::Full),
    ("lock-setnx", REPLICAS, "failover", Tier::Full),
    ("lock-zk", LOGINS, "login", Tier::Full),
    ("lock-sharded", SECONDARY, "etcd-redis", Tier::Full),
    ("lock-sharded", SECONDARY, "redis-etcd", Tier::Full),
    ("lock-sharded", SECONDARY, "files-redis", Tier::Full),
    ("lock-sharded", SECONDARY, "redis-files", Tier::Full),
    ("lock-sharded", SECONDARY, "sharded-redis", Tier::Full),
    ("lock-sharded", SECONDARY, "redis-sharded", Tier::Full),
    ("lock-sharded", SHARDS, "etcd", Tier::Weekly),
    ("lock-sharded", SHARDS, "redlock", Tier::Weekly),
    ("lock-sharded", SHARDS, "zk", Tier::Weekly),
];

/// The groups that run with authentication. Together they need every documented permission.
const AUTHENTICATED_GROUPS: &str = "busy::,once::,maintenance::";

pub(crate) struct Run<'a> {
    pub(super) backend: &'a str,
    program: &'a Program,
    /// The variable and the value that select a variant.
    variant: Option<(&'static str, &'static str)>,
    /// Selects the tests to run, by parts of their names that are separated by commas.
    pub(crate) filter: Option<&'a str>,
}

impl<'a> Run<'a> {
    /// Returns the plain run of a suite, and its variants up to `tier`.
    pub(crate) fn all(backend: &'a str, program: &'a Program, tier: Tier) -> Vec<Self> {
        let mut runs: Vec<Self> = vec![Self { backend, program, variant: None, filter: None }];
        for (_, variable, value, _) in
            VARIANTS.into_iter().filter(|(name, .., min_tier)| *name == backend && *min_tier <= tier)
        {
            let filter: Option<&str> = (variable == LOGINS).then_some(AUTHENTICATED_GROUPS);
            runs.push(Self { backend, program, variant: Some((variable, value)), filter });
        }
        runs
    }

    pub(super) fn authenticates(&self) -> bool {
        self.variant.is_some_and(|(variable, _)| variable == LOGINS)
    }

    /// Returns the file to which the run reports. The suite doesn't know that its clients authenticate, so the name
    /// ends with `+` and the kind of authentication.
    pub(crate) fn report(&self) -> PathBuf {
        let name: String = match self.variant {
            Some((LOGINS, kind)) => format!("{}+{kind}", self.backend),
            _ => file_name(&self.to_string()),
        };
        directory().join(name + ".jsonl")
    }

    /// Returns the environment of the run, which overrides any variant that the user's environment selects.
    fn variables(&self) -> Vec<(&'static str, OsString)> {
        let value =
            |variable: &str| self.variant.filter(|(name, _)| *name == variable).unwrap_or_default().1.into();
        vec![
            (LOGINS, value(LOGINS)),
            (SHARDS, value(SHARDS)),
            (SECONDARY, value(SECONDARY)),
            (REPLICAS, value(REPLICAS)),
            (REPORT, self.report().into()),
        ]
    }

    pub(crate) fn job(&self) -> Job {
        let job = Job::new(self.backend, self.program);
        let variant = self.variant.map_or_else(String::new, |(name, value)| format!("{name}={value} "));
        Job {
            label: self.to_string(),
            command_line: variant + &job.command_line,
            report: Some(self.report()),
            filter: self.filter.map(str::to_owned),
            variables: self.variables(),
            ..job
        }
    }
}

impl fmt::Display for Run<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { backend, program, variant, .. } = self;
        match variant {
            Some((LOGINS, kind)) => write!(f, "{backend} authentication ({kind})"),
            Some((SECONDARY, pair)) if *backend == "lock-sharded" => write!(f, "also_locking ({pair})"),
            Some((_, value)) => write!(f, "{backend} {} ({value})", program.name),
            None => write!(f, "{backend} {}", program.name),
        }
    }
}

/// Returns the directory of the reports.
pub(crate) fn directory() -> PathBuf {
    workspace::target().join("conformance")
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_variant_belongs_to_a_backend() {
        let backends = super::VARIANTS.map(|(backend, ..)| backend.to_owned());
        crate::conformance::choose(&crate::util::workspace::packages().unwrap(), &backends).unwrap();
    }
}
