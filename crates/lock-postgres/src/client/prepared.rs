//! The prepared statements of a connection, which save the server from parsing and planning each request.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use tokio_postgres::{Client, Statement, types::Type};

#[derive(Default)]
pub(super) struct Prepared(Mutex<HashMap<Arc<str>, State>>);

enum State {
    /// A short-lived session never sends a statement again, so preparing it would only cost time.
    UsedOnce,
    /// It is being prepared, or that has failed.
    Chosen,
    Ready(Statement),
}

impl Prepared {
    /// Records a use of `sql`, and returns whether it should be prepared now.
    pub(super) fn choose(&self, sql: &Arc<str>) -> bool {
        let mut statements = self.0.lock();
        match statements.get_mut(sql) {
            None => _ = statements.insert(Arc::clone(sql), State::UsedOnce),
            Some(state @ State::UsedOnce) => {
                *state = State::Chosen;
                return true;
            }
            Some(State::Chosen | State::Ready(_)) => {}
        }
        false
    }

    /// Prepares a chosen statement. If that fails, requests continue to include its text.
    pub(super) async fn prepare(&self, client: &Client, sql: Arc<str>, types: &[Type]) {
        match client.prepare_typed(&sql, types).await {
            Ok(statement) => _ = self.0.lock().insert(sql, State::Ready(statement)),
            Err(error) => tracing::debug!(%error, "cannot prepare a statement; sending it unprepared"),
        }
    }

    /// Returns the statement for `sql`, if it has been prepared.
    pub(super) fn get(&self, sql: &str) -> Option<Statement> {
        match self.0.lock().get(sql)? {
            State::Ready(statement) => Some(statement.clone()),
            State::UsedOnce | State::Chosen => None,
        }
    }
}
