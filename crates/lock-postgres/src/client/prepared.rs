//! The prepared statements of a connection, which save the server from parsing and planning each request.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use tokio_postgres::{Client, Statement, types::Type};

/// A statement is `None` while it is being prepared, and if that has failed.
#[derive(Default)]
pub(super) struct Prepared(Mutex<HashMap<Arc<str>, Option<Statement>>>);

impl Prepared {
    /// Returns whether `sql` should be prepared, which is only true for the first call.
    pub(super) fn choose(&self, sql: &Arc<str>) -> bool {
        let mut statements = self.0.lock();
        !statements.contains_key(sql) && statements.insert(Arc::clone(sql), None).is_none()
    }

    /// Prepares a chosen statement. If that fails, requests continue to include its text.
    pub(super) async fn prepare(&self, client: &Client, sql: Arc<str>, types: &[Type]) {
        match client.prepare_typed(&sql, types).await {
            Ok(statement) => drop(self.0.lock().insert(sql, Some(statement))),
            Err(error) => tracing::debug!(%error, "cannot prepare a statement; sending it unprepared"),
        }
    }

    /// Returns the statement for `sql`, if it has been prepared.
    pub(super) fn get(&self, sql: &str) -> Option<Statement> {
        self.0.lock().get(sql)?.clone()
    }
}
