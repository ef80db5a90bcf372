//! Classifies the errors of the client library.

use std::{sync::Arc, time::Duration};

use etcd_client::Error as Client;
use lock_core::{Error, ErrorKind, backend::Effect};

/// Whether a failed request was executed, and whether retrying it on another endpoint can help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    /// The request did not reach the server. It may succeed on another endpoint.
    NotSent,
    /// The request may have been executed, or may be executed later. A retry on another endpoint may reveal which.
    Unknown,
    /// The request was rejected and not executed. Every endpoint would reject it.
    Rejected,
}

/// The reason why one request failed.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    Client(Arc<Client>),
    NoResponse(Duration),
    /// An error from this crate: the endpoint is unsafe, the auth token has expired, or the runtime has shut down.
    Own(Error),
    /// A login with a credential provider failed. That is no reason to give up a connection that works.
    Login(Error),
}

/// The gRPC status codes, which the client library doesn't re-export.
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

/// etcd's message for an auth token that predates the last change to users or roles.
const OLD_REVISION: &str = "revision of auth store is old";

/// The same message in older releases, such as 3.4.16.
const LEGACY_OLD_REVISION: &str = "revision in header is old";

/// etcd's message for a request without an auth token.
pub(crate) const NO_TOKEN: &str = "user name is empty";

/// etcd's message for a login while authentication is disabled.
const AUTH_DISABLED: &str = "authentication is not enabled";

impl Failure {
    pub(crate) fn class(&self) -> ErrorClass {
        self.classify().1
    }

    /// Returns whether the endpoint must not be used.
    pub(crate) fn is_unsafe(&self) -> bool {
        matches!(self, Self::Own(error) if error.kind() == ErrorKind::UnsafeConfig)
    }

    /// Returns whether the server does not know the lease.
    pub(crate) fn is_lease_not_found(&self) -> bool {
        match self.code_and_text() {
            Some((code, text)) => code == code::NOT_FOUND && text.contains("lease not found"),
            // The client library creates this error itself if the first keep-alive response has a TTL of zero.
            None => matches!(self, Self::Client(client)
                if matches!(&**client, Client::LeaseKeepAliveError(text) if text == "lease not found")),
        }
    }

    /// Returns whether etcd's database is full, in which case it only accepts deletions.
    pub(crate) fn is_out_of_space(&self) -> bool {
        let response = self.code_and_text();
        response
            .is_some_and(|(code, text)| code == code::RESOURCE_EXHAUSTED && text.contains("space exceeded"))
    }

    /// Returns whether the server rejected the auth token, because it is missing, has expired, or predates the last
    /// change to users or roles. Authenticating again fixes this.
    pub(crate) fn is_token_expired(&self) -> bool {
        self.code_and_text().is_some_and(|(code, text)| {
            code == code::UNAUTHENTICATED
                || [NO_TOKEN, OLD_REVISION, LEGACY_OLD_REVISION].iter().any(|message| text.contains(message))
        })
    }

    pub(crate) fn is_auth_disabled(&self) -> bool {
        self.code_and_text().is_some_and(|(_, text)| text.contains(AUTH_DISABLED))
    }

    /// Returns whether etcd may accept the items of a rejected batch individually, because only some of them caused the
    /// error, or because the batch was too large.
    pub(crate) fn may_succeed_unbatched(&self) -> bool {
        let codes = [code::PERMISSION_DENIED, code::NOT_FOUND, code::INVALID_ARGUMENT];
        self.class() == ErrorClass::Rejected
            && self.code_and_text().is_some_and(|(code, _)| codes.contains(&code))
    }

    /// Returns whether permission was denied.
    pub(crate) fn is_denied(&self) -> bool {
        self.class() == ErrorClass::Rejected
            && self.code_and_text().is_some_and(|(code, _)| code == code::PERMISSION_DENIED)
    }

    fn code_and_text(&self) -> Option<(i32, &str)> {
        let Self::Client(client) = self else { return None };
        match &**client {
            Client::GRpcStatus(status) => Some((i32::from(status.code()), status.message())),
            _ => None,
        }
    }

    /// Returns the failure for an endpoint that assigns watch IDs itself.
    pub(crate) fn watch_ids_ignored() -> Self {
        let message = "this endpoint ignores the watch IDs of clients, as etcd's gRPC proxy and etcd before \
                       3.4 do; connect directly to the members of a supported cluster";
        Self::Own(Error::new(ErrorKind::UnsafeConfig, message))
    }

    /// Returns the failure for a stream whose auth token has expired. A new stream uses the current token.
    pub(crate) fn token_expired() -> Self {
        Self::Own(Error::new(ErrorKind::Auth, "the authentication token of a stream has expired"))
    }

    /// Converts the failure of an operation's last request into the caller's error. `effect` is the effect of the
    /// earlier requests.
    pub(crate) fn into_error(self, server: &str, effect: Effect) -> Error {
        let (kind, class, message) = self.classify();
        let error = match self {
            Self::NoResponse(timeout) => Error::no_response(timeout),
            Self::Client(cause) => Error::new(kind, message).with_source(cause),
            // These errors may be marked as having no effect, which doesn't apply to the earlier requests.
            Self::Own(error) | Self::Login(error) => error.with_effect(effect),
        };
        let error = error.with_server(server);
        if effect == Effect::Possible || class == ErrorClass::Unknown {
            error
        } else {
            error.without_effect()
        }
    }

    fn classify(&self) -> (ErrorKind, ErrorClass, &'static str) {
        use ErrorClass::{NotSent, Rejected, Unknown};
        use ErrorKind::{Auth, InvalidInput, Unavailable, Unexpected};
        const BROKEN: &str = "the connection to etcd was interrupted; if this happens every time, check that \
                              etcd listens on this port and that both sides agree on TLS";
        let client = match self {
            Self::NoResponse(_) => return (Unavailable, Unknown, ""),
            // Another endpoint may belong to the right cluster.
            Self::Own(error) if matches!(error.kind(), ErrorKind::UnsafeConfig | Unavailable) => {
                return (error.kind(), NotSent, "");
            }
            Self::Own(error) | Self::Login(error) => return (error.kind(), Rejected, ""),
            Self::Client(client) => client,
        };
        let status = match &**client {
            Client::GRpcStatus(status) => status,
            Client::InvalidArgs(_) | Client::InvalidUri(_) => {
                return (InvalidInput, Rejected, "the etcd client rejects an endpoint or an option");
            }
            Client::TransportError(_) => {
                return (InvalidInput, Rejected, "the etcd client cannot use the TLS options");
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
            code::UNAVAILABLE if text.contains("invalid peer certificate") => (
                Unavailable,
                NotSent,
                "cannot verify etcd's TLS certificate; check its host names and expiry, and specify its CA with \
                 ?ca=FILE after the last endpoint",
            ),
            // The code depends on etcd's version.
            code::UNAVAILABLE | code::FAILED_PRECONDITION if text.contains("learner") => (
                Unavailable,
                NotSent,
                "this member is a learner, which cannot grant locks; promote it, or connect to voting \
                 members",
            ),
            code::NOT_FOUND if text.contains("lease not found") => {
                (Unavailable, Rejected, "the session has expired, or its lease was revoked")
            }
            code::UNAVAILABLE if text.starts_with("etcdserver:") => (
                Unavailable,
                Unknown,
                "the cluster has no leader or no quorum; check that a majority of its members are running",
            ),
            code::UNAUTHENTICATED => {
                (Auth, Rejected, "authentication failed: the token is invalid or has expired")
            }
            // The client library also uses these codes for a broken connection. Only a message from etcd itself is a
            // rejection.
            code::PERMISSION_DENIED | code::RESOURCE_EXHAUSTED if !text.starts_with("etcdserver:") => {
                (Unavailable, Unknown, BROKEN)
            }
            code::PERMISSION_DENIED => (
                Auth,
                Rejected,
                "the user isn't allowed to read and write under the prefix; grant it a role with that \
                 permission, and the same under the name of any secondary lock",
            ),
            code::INVALID_ARGUMENT if text.contains("authentication failed") => {
                (Auth, Rejected, "authentication failed: wrong username or password")
            }
            code::INVALID_ARGUMENT if text.contains(NO_TOKEN) => (
                Auth,
                Rejected,
                "the server requires a username and password; the URL form for lockctl and lock-any is \
                 etcd:http://user:password@host:port",
            ),
            // The next connection authenticates again.
            code::INVALID_ARGUMENT if text.contains(OLD_REVISION) => (
                Unavailable,
                NotSent,
                "the authentication token keeps being invalidated by changes to users or roles; try again \
                 later",
            ),
            // etcd validates the structure and size of a request before it executes any of it.
            code::INVALID_ARGUMENT if text.starts_with("etcdserver:") => (
                Unexpected,
                Rejected,
                "the server rejected the request; check whether limits such as --max-txn-ops are too low",
            ),
            code::FAILED_PRECONDITION if text.contains(AUTH_DISABLED) => (Auth, Rejected, AUTH_DISABLED),
            code::RESOURCE_EXHAUSTED if text.contains("space exceeded") => (
                Unavailable,
                Rejected,
                "etcd's database is full, so it cannot grant new locks; compact and defragment it, then \
                 disarm the alarm",
            ),
            code::RESOURCE_EXHAUSTED => {
                (Unavailable, Rejected, "the server is overloaded and rejected the request; try again later")
            }
            code::DATA_LOSS if text.contains("corrupt") => (
                Unavailable,
                Rejected,
                "etcd rejects all requests because its members have inconsistent data; replace the member in \
                 the CORRUPT alarm, then disarm the alarm",
            ),
            code::UNIMPLEMENTED => (
                Unexpected,
                Rejected,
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
    fn grpc_errors_are_classified() {
        use ErrorClass::{NotSent, Rejected, Unknown};
        use ErrorKind::{Auth, Unavailable, Unexpected};
        for (code, text, kind, class) in [
            (Code::Unavailable, "tcp connect error", Unavailable, NotSent),
            (Code::Unavailable, "dns error", Unavailable, NotSent),
            (Code::Unavailable, "http2 error", Unavailable, Unknown),
            (Code::Unavailable, "etcdserver: no leader", Unavailable, Unknown),
            (Code::Unavailable, "etcdserver: request timed out", Unavailable, Unknown),
            (Code::Cancelled, "Timeout expired", Unavailable, Unknown),
            (Code::Unknown, "h2 protocol error", Unavailable, Unknown),
            (Code::Internal, "h2 protocol error", Unavailable, Unknown),
            (Code::DeadlineExceeded, "", Unavailable, Unknown),
            (Code::Unauthenticated, "etcdserver: invalid auth token", Auth, Rejected),
            (Code::PermissionDenied, "etcdserver: permission denied", Auth, Rejected),
            (
                Code::InvalidArgument,
                "etcdserver: authentication failed, invalid user ID or password",
                Auth,
                Rejected,
            ),
            (Code::InvalidArgument, "etcdserver: user name is empty", Auth, Rejected),
            (Code::InvalidArgument, "etcdserver: revision of auth store is old", Unavailable, NotSent),
            (Code::InvalidArgument, "etcdserver: too many operations in txn request", Unexpected, Rejected),
            (Code::InvalidArgument, "etcdserver: request is too large", Unexpected, Rejected),
            (Code::FailedPrecondition, "etcdserver: authentication is not enabled", Auth, Rejected),
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded", Unavailable, Rejected),
            (Code::ResourceExhausted, "etcdserver: too many requests", Unavailable, Rejected),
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
            (Code::Unimplemented, "", Unexpected, Rejected),
            (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted", Unexpected, Unknown),
            (Code::NotFound, "etcdserver: requested lease not found", Unavailable, Rejected),
            (Code::Unavailable, "etcdserver: rpc not supported for learner", Unavailable, NotSent),
            (Code::FailedPrecondition, "etcdserver: rpc not supported for learner", Unavailable, NotSent),
            (Code::DataLoss, "etcdserver: corrupt cluster", Unavailable, Rejected),
        ] {
            let failure = || Failure::from(Client::GRpcStatus(Status::new(code, text)));
            assert_eq!(failure().class(), class, "{code:?} {text}");
            let error = failure().into_error("here", Effect::None);
            assert_eq!(
                (error.kind(), error.effect() == Effect::None),
                (kind, class != Unknown),
                "{code:?} {text}"
            );
            assert_eq!(failure().into_error("here", Effect::Possible).effect(), Effect::Possible);
            assert_eq!(failure().is_lease_not_found(), code == Code::NotFound);
        }
    }

    #[test]
    fn batch_is_not_split_if_the_server_is_overloaded() {
        let rejected = |code, text| Failure::from(Client::GRpcStatus(Status::new(code, text)));
        assert!(!rejected(Code::ResourceExhausted, "etcdserver: too many requests").may_succeed_unbatched());
        assert!(rejected(Code::PermissionDenied, "etcdserver: permission denied").may_succeed_unbatched());
        assert!(rejected(Code::InvalidArgument, "etcdserver: too many operations").may_succeed_unbatched());
    }
}
