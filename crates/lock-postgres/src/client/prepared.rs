//! The prepared statement of an extra connection, which saves the server from parsing and planning each request.

use std::sync::{Arc, OnceLock};

use tokio_postgres::{Client, Statement, types::Type};

/// Holds at most one statement, because an extra connection carries either acquires or releases.
#[derive(Default)]
pub(crate) struct Prepared {
    sql: OnceLock<Arc<str>>,
    statement: OnceLock<Statement>,
}

impl Prepared {
    /// Chooses `sql` as the statement, and returns whether this was the first call.
    pub(crate) fn choose(&self, sql: &Arc<str>) -> bool {
        self.sql.get().is_none() && self.sql.set(Arc::clone(sql)).is_ok()
    }

    /// Prepares the chosen statement. If that fails, requests continue to include its text.
    pub(crate) async fn prepare(&self, client: &Client, types: &[Type]) {
        let Some(sql) = self.sql.get() else { return };
        match client.prepare_typed(sql, types).await {
            Ok(statement) => drop(self.statement.set(statement)),
            Err(error) => tracing::debug!(%error, "cannot prepare a statement; sending it unprepared"),
        }
    }

    /// Returns the statement for `sql`, if it has been prepared.
    pub(crate) fn get(&self, sql: &str) -> Option<&Statement> {
        self.statement.get().filter(|_| self.sql.get().is_some_and(|chosen| **chosen == *sql))
    }
}
