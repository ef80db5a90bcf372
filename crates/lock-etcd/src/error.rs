//! What an error of the client library means for a lock, in one place.

use std::{sync::Arc, time::Duration};

use etcd_client::Error as Client;
use lock_core::{Error, ErrorKind, backend::Effect};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The request did not reach the server. Another endpoint may do better.
    NotSent,
    /// The request may have been executed, or may be later. Another endpoint may tell.
    Unknown,
    /// The request was refused and not executed. Every endpoint would refuse it.
    Refused,
}

#[derive(Clone, Debug)]
pub(crate) enum Failure {
    Client(Arc<Client>),
    NoAnswer(Duration),
    /// An error of this crate: the endpoint must not be used, its login is over, or the runtime has ended.
    Own(Error),
}

/// The status codes of gRPC, which the client library does not export under a name.
mod code {
    pub(super) const CANCELLED: i32 = 1;
    pub(super) const UNKNOWN: i32 = 2;
    pub(super) const INVALID_ARGUMENT: i32 = 3;
    pub(super) const DEADLINE_EXCEEDED: i32 = 4;
    pub(super) const NOT_FOUND: i32 = 5;
    pub(super) const PERMISSION_DENIED: i32 = 7;
    pub(super) const RESOURCE_EXHAUSTED: i32 = 8;
    pub(super) const FAILED_PRECONDITION: i32 = 9;
    pub(super) const ABORTED: i32 = 10;
    pub(super) const UNIMPLEMENTED: i32 = 12;
    pub(super) const INTERNAL: i32 = 13;
    pub(super) const UNAVAILABLE: i32 = 14;
    pub(super) const DATA_LOSS: i32 = 15;
    pub(super) const UNAUTHENTICATED: i32 = 16;
}

/// What etcd says of a login from before the last change of users or roles.
const OLD_REVISION: &str = "revision of auth store is old";

impl Failure {
    pub(crate) fn fate(&self) -> Fate {
        self.meaning().1
    }

    /// Returns whether the endpoint must not be used.
    pub(crate) fn is_unsafe(&self) -> bool {
        matches!(self, Self::Own(error) if error.kind() == ErrorKind::UnsafeConfig)
    }

    /// Returns whether the server does not know the lease.
    pub(crate) fn is_end_of_lease(&self) -> bool {
        match self.code_and_text() {
            Some((code, text)) => code == code::NOT_FOUND && text.contains("lease not found"),
            // The client library makes this error itself, when the answer to a first beat says "0 seconds left".
            None => matches!(self, Self::Client(client)
                if matches!(&**client, Client::LeaseKeepAliveError(text) if text == "lease not found")),
        }
    }

    /// Returns whether etcd's database is full, and takes only deletions.
    pub(crate) fn is_out_of_space(&self) -> bool {
        let answer = self.code_and_text();
        answer.is_some_and(|(code, text)| code == code::RESOURCE_EXHAUSTED && text.contains("space exceeded"))
    }

    /// Returns whether the server refuses the token of the login, which has expired or is older than the last change of
    /// users and roles. A new login helps.
    pub(crate) fn is_old_login(&self) -> bool {
        self.code_and_text()
            .is_some_and(|(code, text)| code == code::UNAUTHENTICATED || text.contains(OLD_REVISION))
    }

    /// Returns whether etcd refused a request that it may accept with less in it: a part may not be done, or all parts
    /// together are too many.
    pub(crate) fn is_of_some_parts(&self) -> bool {
        let codes = [code::PERMISSION_DENIED, code::NOT_FOUND, code::INVALID_ARGUMENT];
        self.fate() == Fate::Refused && self.code_and_text().is_some_and(|(code, _)| codes.contains(&code))
    }

    /// Returns whether the user may not do what was asked.
    pub(crate) fn is_denied(&self) -> bool {
        self.fate() == Fate::Refused
            && self.code_and_text().is_some_and(|(code, _)| code == code::PERMISSION_DENIED)
    }

    fn code_and_text(&self) -> Option<(i32, &str)> {
        let Self::Client(client) = self else { return None };
        match &**client {
            Client::GRpcStatus(status) => Some((i32::from(status.code()), status.message())),
            _ => None,
        }
    }

    /// Makes the failure of an endpoint that chooses the numbers of watches itself.
    pub(crate) fn renumbered() -> Self {
        let message = "this endpoint ignores the watch IDs of clients, as etcd's gRPC proxy and etcd before \
                       3.4 do; connect directly to the members of a supported cluster";
        Self::Own(Error::new(ErrorKind::UnsafeConfig, message))
    }

    /// Makes the failure of a stream whose login is over. A new stream has the present login.
    pub(crate) fn old_login() -> Self {
        Self::Own(Error::new(ErrorKind::Auth, "the authentication token of a stream has expired"))
    }

    /// Returns the error for the caller of an operation whose last request failed so. `effect` is the effect of the
    /// earlier requests.
    pub(crate) fn into_error(self, server: &str, effect: Effect) -> Error {
        let (kind, fate, message) = self.meaning();
        let error = match self {
            Self::NoAnswer(limit) => Error::no_response(limit),
            Self::Client(cause) => Error::new(kind, message).with_source(cause),
            Self::Own(error) => error,
        };
        let error = error.with_server(server);
        if effect == Effect::Possible || fate == Fate::Unknown { error } else { error.without_effect() }
    }

    fn meaning(&self) -> (ErrorKind, Fate, &'static str) {
        use ErrorKind::{Auth, InvalidInput, Unavailable, Unexpected};
        use Fate::{NotSent, Refused, Unknown};
        const BROKEN: &str = "the connection to etcd was interrupted; if this happens every time, check that \
                              etcd listens on this port and that both sides agree on TLS";
        let client = match self {
            Self::NoAnswer(_) => return (Unavailable, Unknown, ""),
            // Another endpoint may belong to the right cluster.
            Self::Own(error) if matches!(error.kind(), ErrorKind::UnsafeConfig | Unavailable) => {
                return (error.kind(), NotSent, "");
            }
            Self::Own(error) => return (error.kind(), Refused, ""),
            Self::Client(client) => client,
        };
        let status = match &**client {
            Client::GRpcStatus(status) => status,
            Client::InvalidArgs(_) | Client::InvalidUri(_) => {
                return (InvalidInput, Refused, "the etcd client rejects an endpoint or an option");
            }
            Client::TransportError(_) => {
                return (InvalidInput, Refused, "the etcd client cannot use the TLS options");
            }
            Client::IoError(_)
            | Client::WatchError(_)
            | Client::LeaseKeepAliveError(_)
            | Client::EndpointError(_) => return (Unavailable, Unknown, BROKEN),
            _ => return (Unexpected, Unknown, "the etcd client failed unexpectedly"),
        };
        let text = status.message();
        match i32::from(status.code()) {
            code::UNAVAILABLE if text.contains("tcp connect error") => (
                Unavailable,
                NotSent,
                "cannot connect to etcd; check the host, the port, and that the server is running",
            ),
            code::UNAVAILABLE if text.contains("dns error") => {
                (Unavailable, NotSent, "cannot connect to etcd: the host name cannot be resolved")
            }
            // The code depends on etcd's version.
            code::UNAVAILABLE | code::FAILED_PRECONDITION if text.contains("learner") => (
                Unavailable,
                NotSent,
                "this member is a learner, which cannot grant locks; promote it, or connect to voting \
                 members",
            ),
            code::NOT_FOUND if text.contains("lease not found") => {
                (Unavailable, Refused, "the session has expired, or its lease was revoked")
            }
            code::UNAVAILABLE if text.starts_with("etcdserver:") => (
                Unavailable,
                Unknown,
                "the cluster has no leader or no quorum; check that a majority of its members are running",
            ),
            code::UNAUTHENTICATED => {
                (Auth, Refused, "authentication failed: the token is invalid or has expired")
            }
            // The client library also uses these codes for a broken connection; only a text of etcd itself is a
            // refusal.
            code::PERMISSION_DENIED | code::RESOURCE_EXHAUSTED if !text.starts_with("etcdserver:") => {
                (Unavailable, Unknown, BROKEN)
            }
            code::PERMISSION_DENIED => (
                Auth,
                Refused,
                "the user isn't allowed to read and write under the prefix; grant it a role with that \
                 permission",
            ),
            code::INVALID_ARGUMENT if text.contains("authentication failed") => {
                (Auth, Refused, "authentication failed: wrong username or password")
            }
            code::INVALID_ARGUMENT if text.contains("user name is empty") => (
                Auth,
                Refused,
                "the server requires a username and password; use Target::with_user, or \
                 etcd:http://user:password@host:port",
            ),
            // The next connection logs in anew.
            code::INVALID_ARGUMENT if text.contains(OLD_REVISION) => (
                Unavailable,
                NotSent,
                "the authentication token keeps being invalidated by changes to users or roles; try again \
                 later",
            ),
            // etcd looks at the form and the size of a request before it executes anything.
            code::INVALID_ARGUMENT if text.starts_with("etcdserver:") => (
                Unexpected,
                Refused,
                "the server rejected the request; check whether limits such as --max-txn-ops are too low",
            ),
            code::FAILED_PRECONDITION if text.contains("authentication is not enabled") => (
                Auth,
                Refused,
                "a username was given, but the server doesn't use authentication; remove the credentials",
            ),
            code::RESOURCE_EXHAUSTED if text.contains("space exceeded") => (
                Unavailable,
                Refused,
                "etcd's database is full, so it cannot grant new locks; compact and defragment it, then \
                 disarm the alarm",
            ),
            code::RESOURCE_EXHAUSTED => {
                (Unavailable, Refused, "the server is overloaded and rejected the request; try again later")
            }
            code::DATA_LOSS if text.contains("corrupt") => (
                Unavailable,
                Refused,
                "etcd rejects all requests because its members have inconsistent data; replace the member in \
                 the CORRUPT alarm, then disarm the alarm",
            ),
            code::UNIMPLEMENTED => (
                Unexpected,
                Refused,
                "cannot connect to etcd: the server does not provide the etcd v3 API; check the port",
            ),
            code::UNAVAILABLE
            | code::CANCELLED
            | code::DEADLINE_EXCEEDED
            | code::UNKNOWN
            | code::ABORTED
            | code::INTERNAL => (Unavailable, Unknown, BROKEN),
            _ => (Unexpected, Unknown, "the server returned an unexpected error"),
        }
    }
}

impl From<Client> for Failure {
    fn from(error: Client) -> Self {
        Self::Client(Arc::new(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::{Code, Status};

    #[test]
    fn each_error_has_its_meaning() {
        use ErrorKind::{Auth, Unavailable, Unexpected};
        use Fate::{NotSent, Refused, Unknown};
        for (code, text, kind, fate) in [
            (Code::Unavailable, "tcp connect error", Unavailable, NotSent),
            (Code::Unavailable, "dns error", Unavailable, NotSent),
            (Code::Unavailable, "http2 error", Unavailable, Unknown),
            (Code::Unavailable, "etcdserver: no leader", Unavailable, Unknown),
            (Code::Unavailable, "etcdserver: request timed out", Unavailable, Unknown),
            (Code::Cancelled, "Timeout expired", Unavailable, Unknown),
            (Code::Unknown, "h2 protocol error", Unavailable, Unknown),
            (Code::Internal, "h2 protocol error", Unavailable, Unknown),
            (Code::DeadlineExceeded, "", Unavailable, Unknown),
            (Code::Unauthenticated, "etcdserver: invalid auth token", Auth, Refused),
            (Code::PermissionDenied, "etcdserver: permission denied", Auth, Refused),
            (
                Code::InvalidArgument,
                "etcdserver: authentication failed, invalid user ID or password",
                Auth,
                Refused,
            ),
            (Code::InvalidArgument, "etcdserver: user name is empty", Auth, Refused),
            (Code::InvalidArgument, "etcdserver: revision of auth store is old", Unavailable, NotSent),
            (Code::InvalidArgument, "etcdserver: too many operations in txn request", Unexpected, Refused),
            (Code::InvalidArgument, "etcdserver: request is too large", Unexpected, Refused),
            (Code::FailedPrecondition, "etcdserver: authentication is not enabled", Auth, Refused),
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded", Unavailable, Refused),
            (Code::ResourceExhausted, "etcdserver: too many requests", Unavailable, Refused),
            (
                Code::ResourceExhausted,
                "h2 protocol error: stream error received: detected excessive load generating behavior",
                Unavailable,
                Unknown,
            ),
            (Code::ResourceExhausted, "grpc: received message larger than max", Unavailable, Unknown),
            (
                Code::PermissionDenied,
                "h2 protocol error: connection error received: security properties do not meet minimum requirements",
                Unavailable,
                Unknown,
            ),
            (Code::Unimplemented, "", Unexpected, Refused),
            (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted", Unexpected, Unknown),
            (Code::NotFound, "etcdserver: requested lease not found", Unavailable, Refused),
            (Code::Unavailable, "etcdserver: rpc not supported for learner", Unavailable, NotSent),
            (Code::FailedPrecondition, "etcdserver: rpc not supported for learner", Unavailable, NotSent),
            (Code::DataLoss, "etcdserver: corrupt cluster", Unavailable, Refused),
        ] {
            let failure = || Failure::from(Client::GRpcStatus(Status::new(code, text)));
            assert_eq!(failure().fate(), fate, "{code:?} {text}");
            let error = failure().into_error("here", Effect::None);
            assert_eq!(
                (error.kind(), error.effect() == Effect::None),
                (kind, fate != Unknown),
                "{code:?} {text}"
            );
            assert_eq!(failure().into_error("here", Effect::Possible).effect(), Effect::Possible);
            assert_eq!(failure().is_end_of_lease(), code == Code::NotFound);
        }
    }

    #[test]
    fn what_a_server_has_too_much_of_is_not_sent_again_in_parts() {
        let refused = |code, text| Failure::from(Client::GRpcStatus(Status::new(code, text)));
        assert!(!refused(Code::ResourceExhausted, "etcdserver: too many requests").is_of_some_parts());
        assert!(refused(Code::PermissionDenied, "etcdserver: permission denied").is_of_some_parts());
        assert!(refused(Code::InvalidArgument, "etcdserver: too many operations").is_of_some_parts());
    }
}
