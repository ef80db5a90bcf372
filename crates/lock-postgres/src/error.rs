//! Classifies the errors of `tokio-postgres`, and converts them to lock errors.

use lock_core::{Error, ErrorKind, backend::Effect};
use tokio_postgres::{
    Error as ClientError,
    error::{DbError, SqlState},
};

/// What happened to a failed request, which determines whether and how it is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    /// The transaction was rolled back because of concurrent transactions. An immediate retry may succeed.
    RolledBack,
    /// The transaction was rolled back after waiting for a lock. A retry may block its connection for just as long.
    Blocked,
    /// The server accepts no writes, and nothing has changed. A new connection may reach the primary.
    ReadOnly,
    /// Something that the setup creates does not exist, and nothing has changed.
    Missing,
    /// The server rejected the request for another reason, and nothing has changed.
    Rejected,
    /// The request may have been executed, or may be later.
    Unknown,
}

pub(crate) fn classify(error: &ClientError) -> ErrorClass {
    let Some(db_error) = error.as_db_error() else { return ErrorClass::Unknown };
    let code = db_error.code();
    // If the server or a pooler closes the connection, its error doesn't show whether the request was executed.
    if db_error.severity() != "ERROR"
        && db_error.parsed_severity() != Some(tokio_postgres::error::Severity::Error)
    {
        return ErrorClass::Unknown;
    }
    match code {
        &SqlState::T_R_SERIALIZATION_FAILURE | &SqlState::T_R_DEADLOCK_DETECTED => ErrorClass::RolledBack,
        &SqlState::LOCK_NOT_AVAILABLE => ErrorClass::Blocked,
        &SqlState::READ_ONLY_SQL_TRANSACTION => ErrorClass::ReadOnly,
        _ if is_missing(code) => ErrorClass::Missing,
        _ if code.code().starts_with("08") => ErrorClass::Unknown,
        _ => ErrorClass::Rejected,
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

pub(crate) fn is_denied(error: &ClientError) -> bool {
    error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE)
}

/// Returns whether a statement was rolled back because another transaction has locked a row or the table.
pub(crate) fn is_lock_timeout(error: &Error) -> bool {
    let source = std::error::Error::source(error).and_then(|source| source.downcast_ref::<ClientError>());
    source.and_then(ClientError::code) == Some(&SqlState::LOCK_NOT_AVAILABLE)
}

/// Returns whether a prepared statement was deallocated, or its function may have been replaced by one with other
/// columns.
pub(crate) fn is_stale_statement(error: &ClientError) -> bool {
    matches!(error.code(), Some(&SqlState::INVALID_SQL_STATEMENT_NAME | &SqlState::FEATURE_NOT_SUPPORTED))
}

/// Converts the error of a request to `server`, and records whether the request may have had an effect.
pub(crate) fn request_error(error: ClientError, server: &str) -> Error {
    let (kind, message) = match error.as_db_error() {
        Some(db_error) => describe(db_error),
        None if error.is_closed() || source_is_io(&error) => {
            (ErrorKind::Unavailable, "the connection to PostgreSQL was interrupted".to_owned())
        }
        None => (ErrorKind::Unexpected, "the response does not follow PostgreSQL's protocol".to_owned()),
    };
    let effect = if classify(&error) == ErrorClass::Unknown { Effect::Possible } else { Effect::None };
    Error::new(kind, message).with_server(server).with_effect(effect).with_source(error)
}

fn source_is_io(error: &ClientError) -> bool {
    std::error::Error::source(error).is_some_and(|source| source.is::<std::io::Error>())
}

/// Returns the error kind and the message for an error response.
///
/// The server's own message is the source of the error, so it is quoted only where nothing else explains the failure.
pub(crate) fn describe(db_error: &DbError) -> (ErrorKind, String) {
    let code = db_error.code();
    let server_message = db_error.message();
    let (kind, message) = match *code {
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
        SqlState::PROGRAM_LIMIT_EXCEEDED if db_error.routine() == Some("PreCommit_Notify") => (
            ErrorKind::Unavailable,
            "the server's NOTIFY queue is full; end the long transaction of a session that uses LISTEN, which the \
             server's log identifies",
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
                return (ErrorKind::Unavailable, format!("the server is unavailable: {server_message}"));
            }
            _ => {
                return (ErrorKind::Unexpected, format!("the server rejected the request: {server_message}"));
            }
        },
    };
    (kind, message.to_owned())
}
