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
    /// The request was refused, and changed nothing. Another server, or a new connection, may do better.
    Misplaced,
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
        &SqlState::READ_ONLY_SQL_TRANSACTION
        | &SqlState::UNDEFINED_TABLE
        | &SqlState::UNDEFINED_FUNCTION
        | &SqlState::INVALID_SCHEMA_NAME => Fate::Misplaced,
        _ if code.code().starts_with("08") => Fate::Unknown,
        _ => Fate::Refused,
    }
}

pub(crate) fn of_request(error: Client, server: &str) -> Error {
    let (kind, message) = match error.as_db_error() {
        Some(told) => meaning(told),
        None if error.is_closed() || source_is_io(&error) => {
            (ErrorKind::Unavailable, "the connection broke".to_owned())
        }
        None => (ErrorKind::Unexpected, "the answer is not one of PostgreSQL".to_owned()),
    };
    let effect = if fate(&error) == Fate::Unknown { Effect::Possible } else { Effect::None };
    Error::new(kind, message).with_server(server).with_effect(effect).with_source(error)
}

pub(crate) fn of_connecting(error: Client, server: &str) -> Error {
    let (kind, message) = match error.as_db_error() {
        Some(told) => meaning(told),
        None if source_is_io(&error) => (
            ErrorKind::Unavailable,
            "cannot connect; is the server up, and are host and port right?".to_owned(),
        ),
        None if is_of_tls(&error) => {
            let message = if cfg!(feature = "tls") {
                "no encrypted connection; does the server have TLS, and a certificate for this host that is trusted?"
            } else {
                "this address needs TLS; build lock-postgres with its feature `tls`"
            };
            (ErrorKind::Unavailable, message.to_owned())
        }
        None if std::error::Error::source(&error)
            .is_some_and(|cause| cause.to_string() == "password missing") =>
        {
            let message = "the server wants a password, and got none; PGPASSWORD and .pgpass are not read";
            (ErrorKind::Auth, message.to_owned())
        }
        None if error.to_string().contains("authentication") => {
            (ErrorKind::Auth, "the login failed; is there a password in the address?".to_owned())
        }
        None => (ErrorKind::Unavailable, format!("cannot connect: {error}")),
    };
    Error::new(kind, message).with_server(server).without_effect().with_source(error)
}

/// Returns whether an attempt to connect failed because of TLS.
pub(crate) fn is_of_tls(error: &Client) -> bool {
    error.to_string().contains("TLS")
}

fn source_is_io(error: &Client) -> bool {
    std::error::Error::source(error).is_some_and(|source| source.is::<std::io::Error>())
}

fn meaning(told: &DbError) -> (ErrorKind, String) {
    let (code, said) = (told.code(), told.message());
    match *code {
        SqlState::READ_ONLY_SQL_TRANSACTION => (
            ErrorKind::Unavailable,
            "the server takes no writes now: it is a standby, or its transactions are read-only; name the primary, or \
             all servers, in the address"
                .to_owned(),
        ),
        SqlState::INSUFFICIENT_PRIVILEGE => (
            ErrorKind::Auth,
            format!(
                "{said}; the user needs SELECT, INSERT, UPDATE and DELETE on the table lock_lease, and EXECUTE on its \
                 functions"
            ),
        ),
        SqlState::QUERY_CANCELED => (
            ErrorKind::Unavailable,
            format!("{said}; is the statement_timeout of the user shorter than a request takes?"),
        ),
        _ => match &code.code()[..2] {
            "28" if said.ends_with("no encryption") => (
                ErrorKind::Auth,
                format!(
                    "{said}; the server may want TLS: build with the feature `tls`, and name the certificate to trust \
                     by sslmode=verify-full&sslrootcert=FILE"
                ),
            ),
            "28" => (ErrorKind::Auth, format!("the login was refused: {said}")),
            "3D" => (ErrorKind::InvalidInput, format!("the address names a database that is not there: {said}")),
            "08" | "40" | "53" | "55" | "57" | "58" => {
                (ErrorKind::Unavailable, format!("the server cannot serve now: {said}"))
            }
            _ => (ErrorKind::Unexpected, format!("the server refused the request: {said}")),
        },
    }
}
