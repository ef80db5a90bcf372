//! Classifies the errors of `mysql_async`, and converts them to lock errors.

use std::io;

use lock_core::{
    __private::WithoutRepeats,
    Error,
    ErrorKind::{Auth, InvalidInput, Unavailable, Unexpected},
    backend::Effect,
};
use mysql_async::{DriverError, Error as ClientError, IoError};

/// An error, and what the client can do about it.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) error: Error,
    pub(crate) cause: Cause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The connection is closed, or leads to a former primary. A new one may work.
    Connection,
    /// The statement was rolled back, because another transaction has locked one of its rows or the table.
    Blocked,
    /// The table was dropped.
    MissingTable,
    /// An immediate retry wouldn't help.
    Other,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self { error, cause: Cause::Other }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

/// Adds the effect of the `earlier` requests of the same operation to `error`.
pub(crate) fn after(earlier: Effect, error: Error) -> Error {
    let effect = earlier.and(error.effect());
    error.with_effect(effect)
}

pub(crate) fn invalid_url(problem: &str) -> Error {
    Error::new(InvalidInput, format!("invalid MySQL URL: {problem}")).without_effect()
}

const INTERRUPTED: &str = "the connection to MySQL failed; check that the server is running and reachable";

const READ_ONLY: &str = "the server is read-only; connect to the primary";

pub(crate) const UNSUPPORTED_LOGIN: &str = "the server asked for an unsupported kind of authentication; check the \
    username, use caching_sha2_password or mysql_native_password, and use TLS if the password is over 200 bytes";

/// The error code of a server that rejects all unencrypted connections.
pub(crate) const TLS_REQUIRED: u16 = 3159;

/// A proxy such as MySQL Router passes on the error codes of a client library. ProxySQL adds two of its own, and
/// RDS Proxy one.
pub(crate) fn is_from_proxy(code: u16) -> bool {
    matches!(code, 2000..=2999 | 9001 | 9002 | 9501)
}

/// The effect of the result only covers the statement that has failed.
pub(crate) fn convert(source: ClientError) -> Failure {
    let rejected = |kind, message: &str| Error::new(kind, message).without_effect();
    let interrupted = || (Error::new(Unavailable, INTERRUPTED), Cause::Connection);
    let ClientError::Server(response) = &source else { return convert_client_error(source) };
    let (error, cause) = match response.code {
        // This is how `CHECK_PRIMARY` fails, so the server's message would only be confusing.
        1690 if response.message.contains("'OFF'") => {
            return Failure { error: rejected(Unavailable, READ_ONLY), cause: Cause::Connection };
        }
        1290 | 1792 | 1836 => (rejected(Unavailable, READ_ONLY), Cause::Connection),
        1047 | 1053 | 1152 | 1154..=1161 | 1180 | 1184 | 1927 | 3032 | 3169 | 4031 => interrupted(),
        // A member of Group Replication is leaving its group, or can't catch up.
        3100 | 3781..=3783 | 3796..=3799 => interrupted(),
        2026 if response.message.contains("is required") => {
            (rejected(Auth, &format!("the proxy rejected the login: {}", response.message)), Cause::Other)
        }
        code if is_from_proxy(code) => interrupted(),
        1020 | 1205 | 1213 | 1412 | 1969 | 3024 | 3101 => {
            let message =
                "another transaction or a backup has locked lock_lease; try again when it has finished";
            (rejected(Unavailable, message), Cause::Blocked)
        }
        1146 => {
            let message = "the table lock_lease was dropped; unless it is restored within one TTL, the locker tries to \
                           create it again";
            (rejected(Unavailable, message), Cause::MissingTable)
        }
        code => {
            let error = match code {
                1226 if !response.message.contains("max_user_connections") => rejected(
                    Unavailable,
                    "the account has used up an hourly quota; raise or remove that quota",
                ),
                1040 | 1135 | 1203 | 1226 => rejected(
                    Unavailable,
                    "the server or the account has reached its limit of connections; raise that limit, or use fewer \
                     lockers",
                ),
                1045 | 1698 => {
                    rejected(Auth, "authentication failed: wrong username or password, or TLS is required")
                }
                1044 | 1142 | 1143 => rejected(
                    Auth,
                    "a permission is missing; check the database's name, and that the account has SELECT, INSERT, \
                     UPDATE and DELETE on lock_lease, which sql/setup.sql in the lock-mysql crate creates",
                ),
                1130 | 1251 | 1820 | 1862 | 3118 | TLS_REQUIRED | 3955 | 4151 => {
                    rejected(Auth, &format!("the server rejected the login: {}", response.message))
                }
                1129 => rejected(
                    Unavailable,
                    "the server has blocked this machine after too many aborted handshakes; unblock it with \
                     mysqladmin flush-hosts, and add ssl-mode=disabled to the URL if the server has no TLS",
                ),
                1049 => rejected(InvalidInput, "the database does not exist; create it, or check the URL"),
                1021 | 1030 | 1037 | 1041 | 1114 | 1317 | 1637 => {
                    Error::new(Unavailable, format!("the server is unavailable: {}", response.message))
                }
                _ => Error::new(Unexpected, format!("the server rejected the request: {}", response.message)),
            };
            (error, Cause::Other)
        }
    };
    let is_quoted = error.to_string().contains(&response.message);
    Failure { error: if is_quoted { error } else { error.with_source(response.clone()) }, cause }
}

fn convert_client_error(source: ClientError) -> Failure {
    let tls = "the TLS handshake failed; check that the server has TLS enabled, that ssl-ca contains its CA, that its \
               certificate is for the URL's host, and that all certificates are X.509 version 3";
    let (kind, message) = match &source {
        // rustls reports a rejected certificate as invalid data.
        ClientError::Io(IoError::Io(error)) if error.kind() != io::ErrorKind::InvalidData => {
            (Unavailable, INTERRUPTED)
        }
        ClientError::Driver(DriverError::ConnectionClosed | DriverError::PacketOutOfOrder) => {
            (Unavailable, INTERRUPTED)
        }
        ClientError::Io(_)
        | ClientError::Driver(DriverError::NoClientSslFlagFromServer | DriverError::NoKeyFound) => {
            (InvalidInput, tls)
        }
        ClientError::Driver(DriverError::CleartextPluginDisabled) => (
            Auth,
            "the account needs its password in clear text; use TLS, and add enable_cleartext_plugin=true to the URL",
        ),
        ClientError::Driver(DriverError::UnknownAuthPlugin { .. }) => (Auth, UNSUPPORTED_LOGIN),
        _ => (Unexpected, "the response does not follow MySQL's protocol; check the URL's host and port"),
    };
    Failure { error: Error::new(kind, message).with_source(WithoutRepeats(source)), cause: Cause::Connection }
}

#[cfg(test)]
mod tests {
    use mysql_async::ServerError;

    use super::*;

    #[test]
    fn only_a_known_rejection_has_no_effect() {
        for (code, expected) in [
            (1290, (Unavailable, Cause::Connection, Effect::None)),
            (1213, (Unavailable, Cause::Blocked, Effect::None)),
            (1142, (Auth, Cause::Other, Effect::None)),
            // A statement can be killed during its commit.
            (1317, (Unavailable, Cause::Other, Effect::Possible)),
            // A proxy may have lost its connection to the server after forwarding the request.
            (2013, (Unavailable, Cause::Connection, Effect::Possible)),
            (9501, (Unavailable, Cause::Connection, Effect::Possible)),
            (9999, (Unexpected, Cause::Other, Effect::Possible)),
        ] {
            let response = ServerError { code, message: String::new(), state: String::new() };
            let Failure { error, cause } = convert(response.into());
            assert_eq!((error.kind(), cause, error.effect()), expected, "{code}");
        }
    }
}
