//! Errors that occur while parsing a connection string or connecting.

use std::{error::Error as StdError, fmt, io, time::Duration};

use lock_core::{Error, ErrorKind};
use tokio_postgres::error::{DbError, SqlState};

use crate::error;

pub(crate) fn invalid(problem: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, format!("invalid PostgreSQL connection string: {problem}"))
        .without_effect()
}

/// A certificate file, a key file or a crypto provider that cannot be used.
#[derive(Debug)]
#[cfg_attr(not(feature = "tls-no-provider"), allow(dead_code, reason = "only a build with TLS has a setup"))]
pub(super) struct BadTlsSetup(pub(super) String);

impl fmt::Display for BadTlsSetup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl StdError for BadTlsSetup {}

/// Why one host could not be used.
pub(super) enum Failure {
    Client(tokio_postgres::Error),
    Lookup(io::Error),
    Timeout(Duration),
    Standby,
    /// TLS is required, but the `tls` feature is disabled.
    TlsNotBuilt,
}

impl Failure {
    fn code(&self) -> Option<&SqlState> {
        match self {
            Self::Client(error) => error.code(),
            _ => None,
        }
    }

    pub(super) fn is_unauthorized(&self) -> bool {
        self.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
    }

    /// Returns whether `pg_hba.conf` rejects this kind of connection, as opposed to the password or the role.
    pub(super) fn is_rejection(&self) -> bool {
        // That routine rejects a missing or disabled role, after the password has been accepted.
        let is_about_user = |response: &DbError| {
            is_external_auth_failure(response) || response.routine() == Some("InitializeSessionUserId")
        };
        self.is_unauthorized()
            && !matches!(self, Self::Client(error) if error.as_db_error().is_some_and(is_about_user))
    }

    pub(super) fn is_tls(&self) -> bool {
        // tokio-postgres exposes the kind of an error only through its text.
        matches!(self, Self::Client(error) if error.to_string().contains("TLS"))
    }

    /// Returns whether TLS failed because of this client's own setup, which is no reason to do without it.
    pub(super) fn is_bad_tls_setup(&self) -> bool {
        matches!(self, Self::Client(error) if error.source().is_some_and(|source| source.is::<BadTlsSetup>()))
    }

    /// Returns a lower number for a failure that better explains why connecting failed.
    pub(super) fn rank(&self) -> u8 {
        match self {
            // A full server is worth retrying, regardless of how the other hosts failed.
            _ if self.code() == Some(&SqlState::TOO_MANY_CONNECTIONS) => 0,
            _ if self.describe().0 != ErrorKind::Unavailable => 1,
            _ if self.code().is_some() || self.is_tls() => 2,
            Self::Client(_) => 3,
            _ => 4,
        }
    }

    pub(super) fn describe(&self) -> (ErrorKind, String) {
        let message = match self {
            Self::Client(error) if self.is_tls() => return describe_tls(error),
            Self::Client(error) => return describe_client(error),
            Self::TlsNotBuilt => return tls_not_built(),
            Self::Lookup(_) => "the host name cannot be resolved".to_owned(),
            Self::Timeout(limit) => format!(
                "timed out after {limit:?}; check that the server is reachable, or raise `connect_timeout`"
            ),
            Self::Standby => {
                "the server is a standby, which grants no locks; add the primary to the hosts".to_owned()
            }
        };
        (ErrorKind::Unavailable, message)
    }
}

/// Combines the failures of all hosts. The most informative one determines the kind and the source.
pub(super) fn connect_error(failures: Vec<(String, Failure)>, server: &str) -> Error {
    let per_host: Vec<String> =
        failures.iter().map(|(host, failure)| format!("[{host}: {}]", failure.describe().1)).collect();
    let Some(main) = failures.into_iter().map(|(_, failure)| failure).min_by_key(Failure::rank) else {
        return invalid("there is no host, or the numbers of hosts, `hostaddr` values and ports don't match");
    };
    let (kind, reason) = main.describe();
    let message = match per_host.len() {
        1 => format!("cannot connect to PostgreSQL: {reason}"),
        _ => format!("cannot connect to a PostgreSQL primary: {}", per_host.join(" ")),
    };
    let error = Error::new(kind, message).with_server(server).without_effect();
    // A cause that the message quotes would be printed twice. A server's response stays, because it has the SQLSTATE.
    let is_quoted = |source: &tokio_postgres::Error| {
        source.code().is_none() && source.source().is_some_and(|cause| reason.contains(&cause.to_string()))
    };
    match main {
        Failure::Client(source) if !is_quoted(&source) => error.with_source(source),
        Failure::Lookup(source) => error.with_source(source),
        _ => error,
    }
}

/// Returns whether an external service has rejected the password. These methods send it as it is, so it must not be
/// retried without TLS. They share their SQLSTATE with `pg_hba.conf`, but their names are never translated.
fn is_external_auth_failure(response: &DbError) -> bool {
    // The message also contains the username, which could be WILLIAM.
    let mut words = response.message().split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    response.code() == &SqlState::INVALID_AUTHORIZATION_SPECIFICATION
        && response.routine() == Some("auth_failed")
        && words.any(|word| matches!(word, "PAM" | "IAM" | "BSD" | "LDAP" | "RADIUS"))
}

fn tls_not_built() -> (ErrorKind, String) {
    let message = "the connection requires TLS, but this program was built without it; enable the `tls` feature \
                   of lock-postgres, lock-any or lockctl, or set sslmode=disable to connect without encryption";
    (ErrorKind::InvalidInput, message.to_owned())
}

fn describe_client(error: &tokio_postgres::Error) -> (ErrorKind, String) {
    if let Some(response) = error.as_db_error() {
        let server_message: &str = response.message();
        return match response.code() {
            &SqlState::TOO_MANY_CONNECTIONS => (
                ErrorKind::Unavailable,
                "the server has no free connection; retry later, or raise the connection limit".to_owned(),
            ),
            code if code.code().starts_with("28") && server_message.ends_with("no encryption") => {
                let advice = if cfg!(feature = "tls-no-provider") {
                    "use sslmode=require"
                } else {
                    "enable the `tls` feature of lock-postgres, lock-any or lockctl"
                };
                (
                    ErrorKind::Auth,
                    format!(
                        "pg_hba.conf rejects this unencrypted connection; if the server requires TLS, \
                         {advice}"
                    ),
                )
            }
            _ if is_external_auth_failure(response) => {
                let message = "authentication failed: the password or token was rejected; check that it has \
                               not expired, and that it was issued for this user, host and port";
                (ErrorKind::Auth, message.to_owned())
            }
            &SqlState::PROTOCOL_VIOLATION => match pooler_rejection(server_message) {
                Some(kind) => (
                    kind,
                    format!(
                        "the connection pooler rejected the login: {server_message}; check the credentials and the \
                         connection string"
                    ),
                ),
                None => error::describe(response),
            },
            _ => error::describe(response),
        };
    }
    let cause: String = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    if cause == "password missing" {
        let message =
            "the server requires a password; put it in the connection string, PGPASSWORD or ~/.pgpass";
        (ErrorKind::Auth, message.to_owned())
    } else if cause.contains("did not use channel binding") {
        let message = "the server did not use channel binding, which `channel_binding=require` demands; it \
                             needs TLS, scram-sha-256 authentication, and a certificate with a supported signature \
                             algorithm";
        (ErrorKind::Auth, message.to_owned())
    } else if error.to_string().contains("authentication") {
        (ErrorKind::Auth, format!("authentication failed: {cause}"))
    } else {
        (ErrorKind::Unavailable, format!("{cause}; check the host, the port, and that the server is running"))
    }
}

/// Returns the kind of a PgBouncer error that a retry won't fix. All others report an outage or an overload.
///
/// PgBouncer has one SQLSTATE for all of its errors, and doesn't translate them. Before version 1.20, it also forwards
/// the server's login errors with that SQLSTATE.
fn pooler_rejection(message: &str) -> Option<ErrorKind> {
    const DENIALS: [&str; 4] = ["authentication failed", "no such user", "login rejected", "pg_hba.conf"];
    const MISTAKES: [&str; 4] =
        ["no such database", "\" does not exist", "startup parameter", "SSL required"];
    let has_any = |parts: &[&str]| parts.iter().any(|part| message.contains(part));
    if message.ends_with("(server_login_retry)") {
        // From version 1.24 on, this quotes the error of an earlier login, whose cause may have been fixed since.
        None
    } else if has_any(&DENIALS) || message.starts_with("role \"") {
        Some(ErrorKind::Auth)
    } else {
        has_any(&MISTAKES).then_some(ErrorKind::InvalidInput)
    }
}

fn describe_tls(error: &tokio_postgres::Error) -> (ErrorKind, String) {
    if !cfg!(feature = "tls-no-provider") {
        return tls_not_built();
    }
    let cause: String = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    if error.source().is_some_and(|source| source.is::<BadTlsSetup>()) {
        return (ErrorKind::InvalidInput, cause);
    }
    let advice = if cause.contains("does not support TLS") {
        "enable `ssl` on the server, or don't require TLS with `sslmode`, `sslrootcert` or `channel_binding`"
    } else if cause.contains("not valid for name") || cause.contains("NotValidForName") {
        "connect to a host name that the certificate lists, or use sslmode=verify-ca with `sslrootcert`"
    } else if cause.contains("UnsupportedCertVersion") {
        "an X.509 version 1 certificate can only be verified if `sslrootcert` contains that certificate itself"
    } else if cause.contains("UnknownIssuer") || cause.contains("CaUsedAsEndEntity") {
        "set `sslrootcert` to a file with the certificate of the server's CA, or its own if it is self-signed"
    } else {
        "check the server's certificate and TLS settings"
    };
    (ErrorKind::Unavailable, format!("TLS handshake failed: {cause}; {advice}"))
}
