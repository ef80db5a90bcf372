//! Writes the outcomes of a run as lines of JSON, so that xtask can combine the runs of several backends.

use std::{env, fs::OpenOptions, io::Write, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use serde_json::json;

use crate::Property;

const FILE: &str = "LOCK_CONFORMANCE_REPORT";

/// The result of one property.
pub(crate) enum Outcome {
    Passed,
    Failed(String),
    Skipped(String),
}

/// The report file, if one was requested.
pub(crate) struct Report(Option<PathBuf>);

impl Report {
    pub(crate) fn from_env() -> Self {
        Self(env::var_os(FILE).map(PathBuf::from))
    }

    /// Appends one line.
    pub(crate) fn write(
        &self,
        backend: &str,
        property: &Property,
        outcome: &Outcome,
        took: Duration,
    ) -> Result<()> {
        let Some(path) = &self.0 else { return Ok(()) };
        let (outcome, reason) = match outcome {
            Outcome::Passed => ("passed", None),
            Outcome::Failed(reason) => ("failed", Some(reason)),
            Outcome::Skipped(reason) => ("skipped", Some(reason)),
        };
        let line = json!({
            "backend": backend,
            "group": property.group(),
            "property": property.name(),
            "outcome": outcome,
            "reason": reason,
            "millis": took.as_millis() as u64,
        });
        // Appending the whole line in a single write keeps the lines of concurrent writers from interleaving.
        let file = OpenOptions::new().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()))
            .with_context(|| format!("{FILE}: cannot append to {}", path.display()))
    }
}
