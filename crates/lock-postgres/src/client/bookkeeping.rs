//! Reads the table's bookkeeping rows, and keeps the row `%server` up to date.

use std::time::Duration;

use lock_core::__private::{Observation, ServerRow, SqlGate};
use tokio_postgres::{Error, Row, error::SqlState};

use crate::{
    client::connection::{Connection, Param},
    protocol::{
        lineage::{Lineage, micros, server_start, source},
        placeholders::{Value, expand},
    },
};

/// How a server refuses to show its lineage: an administrator has revoked the functions, or it has no ordinary WAL.
const HIDDEN: [SqlState; 3] = [
    SqlState::INSUFFICIENT_PRIVILEGE,
    SqlState::FEATURE_NOT_SUPPORTED,
    SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE,
];

/// The result of `bookkeeping.sql`.
pub(super) struct Bookkeeping {
    row: Row,
}

impl Bookkeeping {
    /// Also records the lineage of `connection`, if this is its first read.
    pub(super) async fn read(connection: &Connection, schema: &str) -> Result<Self, Error> {
        let sql = |values: &[Value<'_>]| expand(include_str!("../../sql/bookkeeping.sql"), schema, values);
        let mut rows = Vec::new();
        if !connection.hides_lineage() {
            match connection.query(&sql(&[]), &[]).await {
                Err(error) if error.code().is_some_and(|code| HIDDEN.contains(code)) => {}
                response => rows = response?,
            }
        }
        if rows.is_empty() {
            rows = connection.query(&sql(&[("lineage", "NULL::text")]), &[]).await?;
        }
        let bookkeeping = Self { row: rows.remove(0) };
        connection.lineage.get_or_init(|| Lineage::read(&bookkeeping.row));
        Ok(bookkeeping)
    }

    pub(super) fn format(&self) -> Option<&str> {
        self.row.get("format")
    }

    pub(super) fn functions_version(&self) -> Option<i32> {
        self.row.get("functions")
    }

    /// Passes this to `gate`, and starts a recovery pause if that is necessary.
    pub(super) async fn report(
        mut self,
        gate: &SqlGate,
        connection: &Connection,
        schema: &str,
    ) -> Result<(), Error> {
        loop {
            let seen: Observation = self.observation();
            let Some(row) = gate.observe(&seen) else { return Ok(()) };
            let params = [
                Param::Text(seen.row.map_or(-1, |stored| stored.id).to_string()),
                Param::Text(row.id.to_string()),
                Param::Text(row.text),
                Param::Int(i32::try_from(row.pause.as_millis()).expect("it was stored, or is a TTL")),
                Param::Text(row.paused_until.to_string()),
            ];
            connection.query(&expand(include_str!("../../sql/put_server.sql"), schema, &[]), &params).await?;
            self = Self::read(connection, schema).await?;
        }
    }

    fn observation(&self) -> Observation {
        let row: &Row = &self.row;
        let table_oid: i64 = row.get("table_oid");
        let (table_id, started): (Option<i64>, i64) = (row.get("table_id"), server_start(row));
        Observation {
            now: micros(row.get("now")),
            started,
            rebuilt: None,
            process: format!("{started} {table_oid}"),
            lineage: Lineage::read(row).map(|lineage| format!("{lineage} {table_oid}")).unwrap_or_default(),
            is_durable: row.get("is_durable"),
            is_lost: table_id.is_none(),
            row: row.get::<_, Option<i64>>("id").map(|id| ServerRow {
                id,
                text: row.get::<_, Option<String>>("text").unwrap_or_default(),
                pause: Duration::from_millis(row.get::<_, i32>("pause_ms").try_into().unwrap_or(0)),
                paused_until: micros(row.get("paused_until")),
            }),
            source: source(table_id, row),
        }
    }
}
