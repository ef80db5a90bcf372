//! Classifies the errors of the client library.

use std::time::Duration;

use lock_core::{__private::WithoutRepeats, Error, ErrorKind, Options, backend::Effect};
use zookeeper_client::Error as Zk;

use crate::config::{Target, invalid_address, query};

/// Returns the error for a session that could not be opened. No lock can be affected.
pub(crate) fn connect_error(error: Zk, target: &Target) -> Error {
    match error {
        Zk::BadArguments(&"no tls ca") => {
            let message =
                "TLS requires the certificate of the servers' CA; add ca=FILE to the connection string";
            Error::new(ErrorKind::InvalidInput, message).without_effect()
        }
        Zk::BadArguments(reason) => invalid_address(reason),
        Zk::NoHosts if !cfg!(feature = "tls") && target.addresses.contains("tcp+tls://") => {
            let message = "cannot connect to ZooKeeper: tcp+tls:// requires TLS, but this program was \
                                 built without it; enable the `tls` feature of lock-zk";
            Error::new(ErrorKind::Unavailable, message).without_effect()
        }
        Zk::NoHosts if query::is_misplaced(&target.addresses) => {
            let message =
                format!("cannot connect to ZooKeeper: no server accepted a session; {}", query::MISPLACED);
            Error::new(ErrorKind::Unavailable, message).without_effect()
        }
        Zk::NoHosts if target.uses_tls() => {
            let message = "cannot connect to ZooKeeper over TLS; check that a server is running and has a \
                           quorum, that this port uses TLS, that its certificate is trusted, and whether it \
                           requires a client certificate (cert=FILE&key=FILE)";
            Error::new(ErrorKind::Unavailable, message).without_effect()
        }
        Zk::NoHosts => {
            let message = "cannot connect to ZooKeeper: no server accepted a session; check the host and \
                           port, that the ensemble has a quorum, whether it requires TLS, and whether this \
                           machine has reached maxClientCnxns";
            Error::new(ErrorKind::Unavailable, message).without_effect()
        }
        error => classify(error, target).without_effect(),
    }
}

pub(crate) fn connect_timeout(timeout: Duration) -> Error {
    if timeout < Options::MIN_TTL {
        // Such a short timeout can expire even if the servers are healthy.
        return Error::no_response(timeout).without_effect();
    }
    let message = format!(
        "cannot connect to ZooKeeper: timed out after {timeout:?}; check that a server is reachable and that \
         ZooKeeper listens on this port"
    );
    Error::new(ErrorKind::Unavailable, message).without_effect()
}

/// The error code for creating an ephemeral node in a local session, which servers don't allow.
const EPHEMERAL_ON_LOCAL_SESSION: i32 = -120;

pub(crate) fn request_error(error: Zk, target: &Target) -> Error {
    classify(error, target).with_server(&target.addresses)
}

/// Like [`request_error`], but for another library's lock, where advice about the prefix would be wrong.
pub(crate) fn foreign_request_error(error: Zk, target: &Target) -> Error {
    let (kind, message) = match error {
        Zk::NoAuth => (
            ErrorKind::Auth,
            "permission denied for the secondary lock; use credentials that are allowed to create, delete and \
             read under its path",
        ),
        Zk::NoChildrenForEphemerals => (
            ErrorKind::UnsafeConfig,
            "the path of the secondary lock contains an ephemeral node, so it is not a Curator or kazoo lock; \
             check the name",
        ),
        _ => return request_error(error, target),
    };
    Error::new(kind, message).with_source(error).with_server(&target.addresses).without_effect()
}

pub(crate) fn session_over(servers: &str) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        "the session has expired or was closed; the next acquire opens a new one",
    )
    .with_server(servers)
}

pub(crate) fn no_chroot(servers: &str) -> Error {
    let advice = if query::is_misplaced(servers) { query::MISPLACED } else { "create it first" };
    let message = format!("the chroot in the connection string does not exist; {advice}");
    Error::new(ErrorKind::UnsafeConfig, message).with_server(servers).without_effect()
}

/// Returns the error for a waiter behind a node that no session owns.
pub(crate) fn not_ephemeral(path: &str) -> Error {
    let message = format!(
        "the queue node {path} is not ephemeral, so it would block the lock forever; if it was copied from \
         another ensemble, delete it"
    );
    Error::new(ErrorKind::UnsafeConfig, message)
}

fn classify(error: Zk, target: &Target) -> Error {
    use Effect::{None as Nothing, Possible};
    use ErrorKind::{Auth, InvalidInput, Unavailable, Unexpected, UnsafeConfig, Unsupported};
    let (kind, effect, message) = match &error {
        Zk::NoAuth if !target.has_credentials() => (
            Auth,
            Nothing,
            "permission denied, and no credentials were given; specify a user and a password (for lockctl, \
             zk://user:password@host), or allow everyone to create, delete and read under the prefix",
        ),
        // ZooKeeper accepts any digest, so a wrong password only shows as a missing permission.
        Zk::NoAuth => (
            Auth,
            Nothing,
            "permission denied: the username or password is wrong, or this user lacks permission to create, \
             delete and read under the prefix; after a password change, the ACLs must be updated too",
        ),
        Zk::AuthFailed => (
            Auth,
            Nothing,
            "authentication failed: the server rejected the credentials, or it requires SASL, which is not \
             supported",
        ),
        Zk::InvalidAcl => (
            InvalidInput,
            Nothing,
            "the server rejected the ACL; check its entries, and note that the `auth` scheme requires \
             credentials",
        ),
        Zk::UnexpectedErrorCode(EPHEMERAL_ON_LOCAL_SESSION) => (
            UnsafeConfig,
            Nothing,
            "the servers use local sessions, which cannot hold locks; set localSessionsEnabled=false on each \
             of them",
        ),
        Zk::NotReadOnly => (
            Unavailable,
            Nothing,
            "the server is read-only because it has lost its quorum; check the other servers",
        ),
        Zk::QuotaExceeded => (Unavailable, Nothing, "the quota for the prefix is exceeded; raise it"),
        Zk::Throttled => {
            (Unavailable, Nothing, "the server is overloaded and rejected the request; try again later")
        }
        Zk::Unimplemented => (Unsupported, Nothing, "the server is too old; use ZooKeeper 3.5.3 or newer"),
        Zk::NoChildrenForEphemerals => (
            UnsafeConfig,
            Nothing,
            "another application has an ephemeral node on the path of the prefix; choose a different prefix",
        ),
        Zk::NoHosts => (Unavailable, Nothing, "cannot connect to ZooKeeper: no server is reachable"),
        Zk::SessionExpired | Zk::SessionMoved | Zk::ClientClosed => {
            (Unavailable, Possible, "the session has expired or was closed; the next acquire opens a new one")
        }
        Zk::ConnectionLoss | Zk::Timeout | Zk::Custom(_) => {
            (Unavailable, Possible, "the connection to ZooKeeper was interrupted before the response arrived")
        }
        Zk::NoNode => (Unavailable, Nothing, "the lock's queue was deleted while joining it; try again"),
        _ => (Unexpected, Possible, "the server returned an unexpected error"),
    };
    let classified: Error = match error {
        Zk::Custom(_) => Error::new(kind, message).with_source(WithoutRepeats(error)),
        _ => Error::new(kind, message).with_source(error),
    };
    if effect == Nothing { classified.without_effect() } else { classified }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_errors_are_classified() {
        for (error, kind, no_effect) in [
            (Zk::ConnectionLoss, ErrorKind::Unavailable, false),
            (Zk::Timeout, ErrorKind::Unavailable, false),
            (Zk::SessionExpired, ErrorKind::Unavailable, false),
            (Zk::SessionMoved, ErrorKind::Unavailable, false),
            (Zk::ClientClosed, ErrorKind::Unavailable, false),
            (Zk::NoHosts, ErrorKind::Unavailable, true),
            (Zk::Throttled, ErrorKind::Unavailable, true),
            (Zk::QuotaExceeded, ErrorKind::Unavailable, true),
            (Zk::NotReadOnly, ErrorKind::Unavailable, true),
            (Zk::NoAuth, ErrorKind::Auth, true),
            (Zk::AuthFailed, ErrorKind::Auth, true),
            (Zk::InvalidAcl, ErrorKind::InvalidInput, true),
            (Zk::Unimplemented, ErrorKind::Unsupported, true),
            (Zk::NoChildrenForEphemerals, ErrorKind::UnsafeConfig, true),
            (Zk::UnexpectedErrorCode(-120), ErrorKind::UnsafeConfig, true),
            (Zk::UnexpectedErrorCode(-99), ErrorKind::Unexpected, false),
            (Zk::NodeExists, ErrorKind::Unexpected, false),
        ] {
            let case = format!("{error:?}");
            let classified = request_error(error, &Target::new("here").unwrap());
            assert_eq!((classified.kind(), classified.effect() == Effect::None), (kind, no_effect), "{case}");
        }
    }

    #[test]
    fn connecting_never_has_an_effect() {
        for (error, kind) in [
            (Zk::NoHosts, ErrorKind::Unavailable),
            (Zk::Timeout, ErrorKind::Unavailable),
            (Zk::BadArguments(&"invalid address"), ErrorKind::InvalidInput),
            (Zk::AuthFailed, ErrorKind::Auth),
        ] {
            let classified = connect_error(error, &Target::new("here").unwrap());
            assert_eq!((classified.kind(), classified.effect() == Effect::None), (kind, true));
        }
    }
}
