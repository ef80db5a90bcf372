//! One connection, and the response to a request.

use std::{collections::BTreeMap, sync::Arc};

use lock_core::{Credential, Error, ErrorKind, Result, backend::Effect};
use mysql_async::{Conn, Row, prelude::*};

use crate::{
    client::origin::Origin,
    error::{Failure, convert},
    protocol::{row, session::on_primary},
};

pub(super) struct Connection {
    pub(super) conn: Conn,
    /// What it has logged in with, if there is a provider.
    pub(super) credential: Option<Credential>,
    /// The server that has accepted the login. It is known once the connection has been prepared.
    pub(super) origin: Option<Arc<Origin>>,
}

impl Connection {
    /// Runs the statements in `sql`, each in its own transaction, and stops at the first error.
    pub(super) async fn query(&mut self, sql: &str) -> Result<Response, Failure> {
        let mut response = Response { origin: self.origin.clone(), ..Response::default() };
        let read = async {
            let mut results = self.conn.query_iter(on_primary(sql)).await?;
            loop {
                response.has_changed |= results.affected_rows() > 0;
                response.insert_id = response.insert_id.or(results.last_insert_id());
                if results.is_empty() {
                    // `is_empty` is also true if a later statement has failed. Only this call reports that.
                    return results.drop_result().await;
                }
                response.rows.append(&mut results.collect().await?);
            }
        };
        match read.await.map_err(convert) {
            Ok(()) => Ok(response),
            Err(Failure { error, cause }) if response.has_changed => {
                Err(Failure { error: error.with_effect(Effect::Possible), cause })
            }
            Err(failure) => Err(failure),
        }
    }
}

#[derive(Default)]
pub(crate) struct Response {
    pub(super) rows: Vec<Row>,
    /// Whether any statement has changed a row.
    pub(crate) has_changed: bool,
    /// The first value that a statement has passed to `LAST_INSERT_ID`, unless that is 0.
    pub(super) insert_id: Option<u64>,
    pub(super) origin: Option<Arc<Origin>>,
}

impl Response {
    pub(crate) fn rows<T: FromRow>(self) -> Result<Vec<T>> {
        let message = "the table lock_lease contains unexpected values; compare its columns with SETUP_SQL";
        let rows: Result<_, _> = self.rows.into_iter().map(T::from_row_opt).collect();
        rows.map_err(|error| Error::new(ErrorKind::Unexpected, message).with_source(error))
    }

    /// Returns the only row, or the default if there is none.
    pub(crate) fn row<T: FromRow + Default>(self) -> Result<T> {
        Ok(self.rows()?.pop().unwrap_or_default())
    }

    /// Returns the rows of keys, and completes the source of the grants among them.
    pub(crate) fn leases(self) -> Result<Vec<row::Row>> {
        let origin = self.origin.clone();
        let mut rows: Vec<row::Row> = self.rows()?;
        for row in &mut rows {
            row.source = origin.as_ref().and_then(|origin| origin.source(row.source));
        }
        Ok(rows)
    }

    /// Returns the result of `select_source`, completed in the same way.
    pub(super) fn source(self) -> Result<Option<i64>> {
        let origin = self.origin.clone();
        let selected = self.row()?;
        Ok(origin.and_then(|origin| origin.source(selected)))
    }

    /// Returns the rows of `SHOW VARIABLES` and `SHOW STATUS`.
    pub(super) fn variables(&self) -> BTreeMap<String, String> {
        let rows = self.rows.iter().filter(|row| row.len() == 2);
        rows.map(|row| (text(row, "Variable_name"), text(row, "Value"))).collect()
    }
}

/// Returns a column of `row`, or an empty string if it is missing or `NULL`.
pub(super) fn text(row: &Row, column: &str) -> String {
    let bytes: Vec<u8> = row.get_opt(column).and_then(Result::ok).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}
