//! The identity of a primary, which `@lineage` and `@server_start` read.

use std::{
    fmt,
    time::{SystemTime, UNIX_EPOCH},
};

use tokio_postgres::Row;

use crate::protocol::placeholders::expand;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lineage {
    system: String,
    /// Eight hexadecimal digits, which increase with every promotion and point-in-time recovery.
    timeline: String,
    /// The only part that a restart changes. It is not displayed.
    started: i64,
}

impl Lineage {
    /// Returns the query, which fails on a standby and on servers that hide these values.
    pub(crate) fn query() -> String {
        expand("SELECT @lineage AS lineage, @server_start", "", &[])
    }

    /// Reads the column `lineage`. The last column must be `@server_start`.
    pub(crate) fn read(row: &Row) -> Option<Self> {
        let (system, timeline) = Self::split(row.get::<_, Option<&str>>("lineage")?)?;
        Some(Self { system: system.to_owned(), timeline: timeline.to_owned(), started: server_start(row) })
    }

    /// Splits the text of `@lineage` into the system and the timeline.
    pub(crate) fn split(text: &str) -> Option<(&str, &str)> {
        text.rsplit_once(' ')
    }

    /// Returns whether a new connection to this primary shows that `old` has been replaced.
    pub(crate) fn replaces(&self, old: &Self) -> bool {
        // Two standbys that were promoted independently have the same timeline.
        self != old && (self.system != old.system || self.timeline >= old.timeline)
    }
}

impl fmt::Display for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.system, self.timeline)
    }
}

/// Returns the source of a grant from the table `table_id`. The last column of `row` must be `@server_start`.
pub(crate) fn source(table_id: Option<i64>, row: &Row) -> Option<i64> {
    Some(table_id?.wrapping_add(server_start(row)))
}

/// Reads `@server_start` from the last column of `row`.
pub(crate) fn server_start(row: &Row) -> i64 {
    micros(row.get(row.len() - 1))
}

pub(crate) fn micros(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as i64
}
