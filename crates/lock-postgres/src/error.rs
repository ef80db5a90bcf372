//! What an error of the client library means for a lock.

use lock_core::{Error, ErrorKind, backend::Effect};
use tokio_postgres::{
    Error as Client,
    error::{DbError, SqlState},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The transaction was rolled back because of others at the same time. The same request may do better at once.
    RolledBack,
    /// The server accepts no writes, and nothing has changed. A new connection may reach the primary.
    ReadOnly,
    /// Something that the setup creates does not exist, and nothing has changed.
    Missing,
    Refused,
    /// The request may have been executed, or may be later.
    Unknown,
}

pub(crate) fn fate(error: &Client) -> Fate {
    let Some(told) = error.as_db_error() else { return Fate::Unknown };
    let code = told.code();
    // A server, or a pool before the server, that ends the connection does not say what became of the request.
    if told.severity() != "ERROR" && told.parsed_severity() != Some(tokio_postgres::error::Severity::Error) {
        return Fate::Unknown;
    }
    match code {
        &SqlState::T_R_SERIALIZATION_FAILURE
        | &SqlState::T_R_DEADLOCK_DETECTED
        | &SqlState::LOCK_NOT_AVAILABLE => Fate::RolledBack,
        &SqlState::READ_ONLY_SQL_TRANSACTION => Fate::ReadOnly,
        _ if is_missing(code) => Fate::Missing,
        _ if code.code().starts_with("08") => Fate::Unknown,
        _ => Fate::Refused,
    }
}

/// Returns whether the schema, the table, its primary key or a function does not exist.
pub(crate) fn is_missing(code: &SqlState) -> bool {
    matches!(
        *code,
        SqlState::INVALID_SCHEMA_NAME
            | SqlState::UNDEFINED_TABLE
            | SqlState::INVALID_COLUMN_REFERENCE
            | SqlState::UNDEFINED_FUNCTION
    )
}

pub(crate) fn of_request(error: Client, server: &str) -> Error {
    let (kind, message) = match error.as_db_error() {
        Some(told) => meaning(told),
        None if error.is_closed() || source_is_io(&error) => {
            (ErrorKind::Unavailable, "the connection to PostgreSQL was interrupted".to_owned())
        }
        None => (ErrorKind::Unexpected, "the response does not follow PostgreSQL's protocol".to_owned()),
    };
    let effect = if fate(&error) == Fate::Unknown { Effect::Possible } else { Effect::None };
    Error::new(kind, message).with_server(server).with_effect(effect).with_source(error)
}

fn source_is_io(error: &Client) -> bool {
    std::error::Error::source(error).is_some_and(|source| source.is::<std::io::Error>())
}

/// The server's own message is the source of the error, so it is quoted only where nothing else explains the failure.
pub(crate) fn meaning(told: &DbError) -> (ErrorKind, String) {
    let (code, said) = (told.code(), told.message());
    let (kind, message): (ErrorKind, &str) = match *code {
        SqlState::READ_ONLY_SQL_TRANSACTION => (
            ErrorKind::Unavailable,
            "the server is a standby, or its transactions are read-only; connect to the primary, or list all \
             servers in the connection string",
        ),
        SqlState::INSUFFICIENT_PRIVILEGE => (
            ErrorKind::Auth,
            "a permission is missing; the role needs CONNECT on the database, USAGE on the schema and SELECT \
             on lock_lease, and to acquire locks also INSERT, UPDATE, DELETE and EXECUTE on the functions",
        ),
        SqlState::INVALID_PASSWORD => (ErrorKind::Auth, "authentication failed: wrong username or password"),
        SqlState::QUERY_CANCELED => (
            ErrorKind::Unavailable,
            "the server cancelled the request; check that the role's statement_timeout is not too short",
        ),
        _ if is_missing(code) => {
            (ErrorKind::Unavailable, "the lock table is being dropped or restored; try again")
        }
        _ => match &code.code()[..2] {
            "28" => (
                ErrorKind::Auth,
                "authentication failed; check that the role exists and can log in, and that pg_hba.conf \
                 allows this connection",
            ),
            "3D" => (ErrorKind::InvalidInput, "the database does not exist; check the connection string"),
            "08" | "40" | "53" | "55" | "57" | "58" => {
                return (ErrorKind::Unavailable, format!("the server is unavailable: {said}"));
            }
            _ => return (ErrorKind::Unexpected, format!("the server rejected the request: {said}")),
        },
    };
    (kind, message.to_owned())
}
