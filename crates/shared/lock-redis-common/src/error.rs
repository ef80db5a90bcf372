//! Classifies the client library's errors.

use std::{error::Error as StdError, io, sync::Arc};

use lock_core::{
    __private::WithoutRepeats,
    Error, ErrorKind,
    backend::{Claim, Effect},
};
use redis::{ErrorKind as Redis, RedisError, RedisResult, ServerErrorKind as Server};

use crate::protocol::{info, refusal::Refusal};

/// Converts an error that occurred while connecting, and therefore affected no lock.
#[doc(hidden)]
#[must_use]
pub fn connect_error(error: RedisError, server: &str) -> Error {
    let error = match error.kind() {
        // If the server is not Redis, the handshake is the first request that it doesn't understand.
        Redis::Parse | Redis::UnexpectedReturnType => {
            let message =
                "cannot connect to Redis: the server does not speak the Redis protocol; check the port";
            Error::new(ErrorKind::Unexpected, message).with_source(WithoutRepeats(error))
        }
        // The client library reads all of them, even if the URL has its own CA.
        Redis::Io
            if mentions(&error, &["failed to read PEM", "failed to open file", "opening directory"]) =>
        {
            let message = "cannot connect to Redis: one of this machine's CA certificates is unreadable; repair or \
                           remove it, or set SSL_CERT_FILE to your CA's certificate and unset SSL_CERT_DIR";
            Error::new(ErrorKind::Unavailable, message).with_source(WithoutRepeats(error))
        }
        Redis::Io if is_tls_error(&error) => {
            let message = "cannot connect to Redis: TLS handshake failed; check that this port uses TLS and \
                           that the certificate's issuer is trusted; in the URL, ca=FILE sets a private CA, and \
                           cert=FILE&key=FILE a client certificate";
            Error::new(ErrorKind::Unavailable, message).with_source(WithoutRepeats(error))
        }
        Redis::Client if mentions(&error, &[SENTINEL_LOGIN]) => Error::new(ErrorKind::Auth, SENTINEL_LOGIN),
        Redis::Client if mentions(&error, &[NOT_A_SENTINEL]) => invalid_input(NOT_A_SENTINEL),
        _ if mentions(&error, &["cluster support disabled"]) => {
            let message = "the server is not part of a Redis Cluster; start the URL with redis://, or \
                           rediss:// for TLS";
            invalid_input(message)
        }
        Redis::InvalidClientConfig => invalid_config(&error).with_source(WithoutRepeats(error)),
        _ => classify(error, "cannot connect to Redis: ").0,
    };
    error.with_server(server).without_effect()
}

/// Converts the client library's error for any failure of `AUTH`, given the result of `repeating` that command.
pub(crate) fn authentication_error(
    error: RedisError,
    repeating: Option<RedisResult<()>>,
    server: &str,
) -> Error {
    match repeating {
        // The credentials are right, so the server had rejected the connection itself.
        Some(Ok(())) => connect_error(io::Error::from(io::ErrorKind::ConnectionAborted).into(), server),
        Some(Err(cause)) if cause.is_io_error() || is_connection_limit(&cause) => {
            connect_error(cause, server)
        }
        Some(Err(cause)) if mentions(&cause, &["without any password configured", "no password is set"]) => {
            let message = "cannot connect to Redis: a password was given, but the server doesn't use one; \
                           remove the password";
            Error::new(ErrorKind::Auth, message).with_server(server).without_effect()
        }
        _ => connect_error(error, server),
    }
}

/// Creates the error for a URL or a configuration that the client library rejects.
pub(crate) fn invalid_config(error: &RedisError) -> Error {
    // The library's own text is left out, because it may quote a part of the URL.
    let text = error.to_string();
    if text.contains("feature") {
        return invalid_input(
            "the connection requires TLS, but this program was built without it; enable the `tls` feature of \
             lock-setnx, lock-redlock, lock-any or lockctl",
        );
    }
    let problems = [
        ("database number", "the database must be a number"),
        ("wildcard", "the host cannot be a wildcard address such as 0.0.0.0"),
        ("fragment", "the only supported fragment is #insecure"),
        ("UTF-8", "the username or password is not valid UTF-8 after percent-decoding"),
        ("protocol version", "the `protocol` parameter must be resp2 or resp3"),
        ("Missing path", "the socket path must be absolute, as in unix:///run/redis.sock"),
        ("did not parse", "the host is not a valid name or IP address"),
    ];
    let found = problems.into_iter().find(|(needle, _)| text.contains(needle));
    invalid_url(found.map_or("the client library rejects it", |(_, problem)| problem))
}

pub(crate) fn invalid_url(problem: &str) -> Error {
    invalid_input(&format!(
        "invalid Redis URL: {problem}; expected redis://[user:password@]host[:port][/database]"
    ))
}

pub(crate) fn invalid_input(message: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}

/// Returns an error if a claim has waited for a whole TTL and the lock `name` still has no expiry. It waits that long
/// because the next renewal restores the expiry of a lock that still has a holder.
#[doc(hidden)]
#[must_use]
pub fn no_ttl_error(claim: &Claim, name: &str) -> Option<Error> {
    let message = format!(
        "the Redis key {name} has no TTL, so the lock would never expire; if it was copied from another \
         server, delete it"
    );
    let has_waited = claim.waits() && claim.started().since(claim.begun()) >= claim.ttl();
    has_waited.then(|| Error::new(ErrorKind::UnsafeConfig, message))
}

/// Returns the error that aborted the script whose source is `text`. Redis 6.2 and older wrap it in another error:
/// `ERR Error running script (call to f_…): @user_script:8: @user_script: 8: -READONLY You can't write …`.
pub(crate) fn unwrap_script_error(error: RedisError, text: &str) -> RedisError {
    let message = [error.code(), error.detail()].map(Option::unwrap_or_default).join(" ");
    let unwrapped = if message.contains("The user executing the script can't") {
        script_permission_error(&message, text)
    } else {
        inner_error(&message)
    };
    unwrapped.unwrap_or(error)
}

fn inner_error(message: &str) -> Option<RedisError> {
    let (_, location) = message.rsplit_once("@user_script:")?;
    let (_, cause) = location.split_once(": ")?;
    parse_error(cause.strip_prefix('-').unwrap_or(cause))
}

/// Rewrites a permission error from a script as newer servers report it. Redis 7.0 and older only report the line
/// number, so this finds the command in the script's source.
fn script_permission_error(message: &str, text: &str) -> Option<RedisError> {
    let line = message.split("@user_script:").skip(1).find_map(|rest| {
        let digits = rest.trim_start().split(|character: char| !character.is_ascii_digit()).next()?;
        text.lines().nth(digits.parse::<usize>().ok()?.checked_sub(1)?)
    });
    let command = line.and_then(|line| line.split_once("call('")?.1.split('\'').next());
    parse_error(&match command {
        Some(command) => format!("NOPERM the user has no permissions to run the '{command}' command"),
        None => "NOPERM the user has no permissions to run a command of the script".to_owned(),
    })
}

pub(crate) fn parse_error(message: &str) -> Option<RedisError> {
    redis::parse_redis_value(format!("-{message}\r\n").as_bytes()).ok()?.extract_error().err()
}

pub(crate) fn request_error(error: RedisError, server: &str) -> Error {
    let (error, effect) = classify(error, "");
    error.with_server(server).with_effect(effect)
}

/// Converts the error of a request for which an earlier attempt may have been executed.
pub(crate) fn retried_request_error(error: RedisError, server: &str) -> Error {
    // The cluster client follows redirections, so it only returns one if it can't reach the other node.
    if matches!(error.kind(), Redis::Server(Server::Moved | Server::Ask)) {
        let message = "the cluster node that has this key is unreachable; try again later";
        return Error::new(ErrorKind::Unavailable, message)
            .with_server(server)
            .with_source(WithoutRepeats(error));
    }
    classify(error, "").0.with_server(server)
}

/// Returns whether the server no longer accepts the login of an open connection.
pub(crate) fn is_logged_out(error: &RedisError) -> bool {
    // Redis rejects a long command before it has parsed it.
    matches!(error.code(), Some("NOAUTH" | "WRONGPASS"))
        || mentions(error, &["Protocol error: unauthenticated"])
}

pub(crate) fn is_denied(error: &RedisError) -> bool {
    error.kind() == Redis::Server(Server::NoPerm) || mentions(error, &["ACL failure in script"])
}

/// Returns whether the cluster client has given up on reconnecting to a node.
pub(crate) fn is_node_lost(error: &RedisError) -> bool {
    matches!(
        error.kind(),
        Redis::Io
            | Redis::AuthenticationFailed
            | Redis::ClusterConnectionNotFound
            | Redis::Server(Server::Moved | Server::Ask)
    )
}

/// Marks an error as coming from a Sentinel, if it would otherwise be blamed on the primary.
#[cfg(feature = "sentinel")]
pub(crate) fn sentinel_error(error: RedisError) -> RedisError {
    if error.kind() == Redis::AuthenticationFailed || is_logged_out(&error) {
        (Redis::Client, SENTINEL_LOGIN).into()
    } else if mentions(&error, &["unknown command"]) {
        (Redis::Client, NOT_A_SENTINEL).into()
    } else {
        error
    }
}

const SENTINEL_LOGIN: &str = "authentication with Sentinel failed; in a redis+sentinel:// URL, set its \
                              credentials with sentinel_username= and sentinel_password=";

const NOT_A_SENTINEL: &str = "the server is not a Sentinel; list the Sentinels, whose default port is 26379";

const PERMISSION_DENIED: &str = "the user isn't allowed to run a required command; grant the permissions that \
                        the backend's README lists, including EVALSHA, INFO and the keys of your prefix";

/// Converts an error of the client library, and returns whether this attempt may have changed anything.
/// The message starts with `context`.
fn classify(error: RedisError, context: &str) -> (Error, Effect) {
    use Effect::{None as NoEffect, Possible};
    use ErrorKind::{Auth, InvalidInput, Unavailable, Unexpected, UnsafeConfig};
    if let Some(refusal) = Refusal::parse(&error) {
        return (refusal.into_error(), NoEffect);
    }
    let (kind, effect, message) = match (error.kind(), error.code()) {
        (_, Some("DENIED")) => (
            Auth,
            NoEffect,
            "the server is in protected mode and only accepts local clients; set a password on the server \
             (requirepass) and add it to the URL",
        ),
        _ if is_password_missing(&error) => (
            Auth,
            NoEffect,
            "the server requires a password; add it to the URL, as in redis://:password@host",
        ),
        (Redis::AuthenticationFailed, _) | (_, Some("WRONGPASS")) => {
            (Auth, NoEffect, "authentication failed: wrong username or password")
        }
        (Redis::Server(Server::NoPerm), _) => (Auth, NoEffect, PERMISSION_DENIED),
        // The client library reports a denied `SELECT` without its error code.
        (Redis::Server(Server::ResponseError), _) if denied_command(&error).is_some() => {
            (Auth, NoEffect, PERMISSION_DENIED)
        }
        (Redis::Server(Server::ResponseError), _) if is_invalid_database(&error) => (
            InvalidInput,
            NoEffect,
            "the server has no database with this number; most servers have 0 to 15, and a Redis Cluster has \
             only 0",
        ),
        (Redis::Server(Server::ReadOnly), _) => (Unavailable, NoEffect, info::REPLICA),
        (Redis::Server(Server::BusyLoading), _) => (Unavailable, NoEffect, info::STILL_LOADING),
        (Redis::Server(Server::ClusterDown | Server::TryAgain | Server::MasterDown), _) => {
            (Unavailable, NoEffect, "the cluster is not ready; try again later")
        }
        (Redis::Server(Server::Moved | Server::Ask), _) => (
            UnsafeConfig,
            NoEffect,
            "the server is part of a Redis Cluster, and another node has this key; start the URL with \
             redis+cluster://, or rediss+cluster:// for TLS",
        ),
        _ if mentions(&error, &["non local key"]) => {
            (Unavailable, Possible, "the hash slot of this key is migrating; try again later")
        }
        (Redis::Server(Server::CrossSlot), _) => (
            Unexpected,
            NoEffect,
            "the cluster reports that a lock and its token counter are in different hash slots",
        ),
        (kind, _) if is_connection_limit(&error) && kind != Redis::Io => (
            Unavailable,
            NoEffect,
            "the server has no free connection; raise maxclients, or close unused connections",
        ),
        (_, Some("OOM")) => (
            Unavailable,
            NoEffect,
            "the server is out of memory and cannot grant new locks; free some memory, or raise maxmemory",
        ),
        // The client library reports the response to `SELECT` without its code.
        _ if mentions(&error, &["is loading the dataset"]) => (Unavailable, NoEffect, info::STILL_LOADING),
        (_, code) if code == Some("BUSY") || mentions(&error, &["is busy running"]) => {
            (Unavailable, NoEffect, "the server is busy running another client's script; try again later")
        }
        (_, Some("MISCONF" | "NOREPLICAS")) => (
            Unavailable,
            NoEffect,
            "the server is rejecting writes, because it cannot save to disk or has too few replicas; check \
             its log",
        ),
        (_, Some("WRONGTYPE")) => (
            UnsafeConfig,
            NoEffect,
            "another application stores its own data under this lock's Redis key; choose a different prefix",
        ),
        (Redis::Io, _) if error.is_connection_refusal() => (
            Unavailable,
            NoEffect,
            "connection refused; check the host, the port, and that the server is running",
        ),
        (Redis::Io, _) if is_dns_error(&error) => (Unavailable, NoEffect, "the host name cannot be resolved"),
        (Redis::Io, _) if is_unreachable(&error) => {
            (Unavailable, Possible, "the server is unreachable; check this machine's network connection")
        }
        (Redis::Io, _) if error.is_timeout() => (
            Unavailable,
            Possible,
            "no response within the time limit; check that the server is running, reachable and not overloaded",
        ),
        (Redis::Io, _) => (
            Unavailable,
            Possible,
            "the connection was interrupted; if this happens every time, the server may require TLS or a \
             client certificate, have reached maxclients, be in protected mode, or be behind a proxy such as \
             twemproxy that lacks a required command",
        ),
        (
            Redis::MasterNameNotFoundBySentinel | Redis::EmptySentinelList | Redis::ClusterConnectionNotFound,
            _,
        ) => (
            Unavailable,
            NoEffect,
            "no primary or cluster node was found for the request; check the Sentinel or cluster \
             configuration",
        ),
        _ => (Unexpected, Possible, "the server returned an unexpected error"),
    };
    let message = match denied_command(&error) {
        Some(command) => format!(
            "{context}the user isn't allowed to run {command}; grant the permissions that the backend's \
             README lists"
        ),
        None => format!("{context}{message}"),
    };
    let classified = Error::new(kind, message);
    // From version 1.8.5 on, the client library includes the reply to AUTH, which can quote the password.
    let may_quote_password = error.kind() == Redis::AuthenticationFailed;
    (if may_quote_password { classified } else { classified.with_source(WithoutRepeats(error)) }, effect)
}

/// Returns the command that the user isn't allowed to run, if the error includes it.
fn denied_command(error: &RedisError) -> Option<String> {
    let (_, message) = error.detail()?.split_once("no permissions to run the '")?;
    Some(message.split('\'').next()?.to_uppercase())
}

fn is_password_missing(error: &RedisError) -> bool {
    // The client library reports the response to `SELECT` without its code.
    error.code() == Some("NOAUTH")
        || error.detail().is_some_and(|detail| detail.starts_with("Authentication required"))
}

fn is_tls_error(error: &RedisError) -> bool {
    // rustls puts its errors into I/O errors of this kind, and the client library wraps them for sharing.
    let shared = error.source().and_then(|source| source.downcast_ref::<Arc<dyn StdError + Send + Sync>>());
    let cause = shared.and_then(|shared| shared.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::InvalidData)
        // The cluster client only keeps the text.
        || mentions(error, &["invalid peer certificate"])
}

fn is_connection_limit(error: &RedisError) -> bool {
    error.to_string().contains("max number of clients")
}

fn is_invalid_database(error: &RedisError) -> bool {
    let text = error.to_string();
    text.contains("DB index") || text.contains("SELECT is not allowed")
}

fn is_dns_error(error: &RedisError) -> bool {
    error.to_string().contains("lookup address")
}

fn is_unreachable(error: &RedisError) -> bool {
    mentions(error, &["unreachable", "Network is down", "No route to host"])
}

pub(crate) fn mentions(error: &RedisError, causes: &[&str]) -> bool {
    let text = error.to_string();
    causes.iter().any(|cause| text.contains(cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn io(kind: io::ErrorKind) -> RedisError {
        io::Error::from(kind).into()
    }

    #[test]
    fn errors_are_classified_by_kind_and_effect() {
        for (error, kind, no_effect) in [
            (io(io::ErrorKind::BrokenPipe), ErrorKind::Unavailable, false),
            (io(io::ErrorKind::TimedOut), ErrorKind::Unavailable, false),
            (io(io::ErrorKind::ConnectionRefused), ErrorKind::Unavailable, true),
            ((Redis::AuthenticationFailed, "…").into(), ErrorKind::Auth, true),
            ((Redis::Server(Server::NoPerm), "…").into(), ErrorKind::Auth, true),
            ((Redis::Server(Server::ReadOnly), "…").into(), ErrorKind::Unavailable, true),
            ((Redis::Server(Server::BusyLoading), "…").into(), ErrorKind::Unavailable, true),
            ((Redis::Server(Server::ClusterDown), "…").into(), ErrorKind::Unavailable, true),
            ((Redis::Server(Server::Moved), "…").into(), ErrorKind::UnsafeConfig, true),
            ((Redis::Server(Server::CrossSlot), "…").into(), ErrorKind::Unexpected, true),
            ((Redis::Server(Server::ResponseError), "…").into(), ErrorKind::Unexpected, false),
            (parse_error("ERR Redis is busy running a script.").unwrap(), ErrorKind::Unavailable, true),
            (
                parse_error("ERR Redis is loading the dataset in memory").unwrap(),
                ErrorKind::Unavailable,
                true,
            ),
            (
                parse_error("ERR Script attempted to access a non local key").unwrap(),
                ErrorKind::Unavailable,
                false,
            ),
            ((Redis::Parse, "…").into(), ErrorKind::Unexpected, false),
        ] {
            let shown = format!("{error}");
            let classified = request_error(error.clone(), "here");
            assert_eq!(
                (classified.kind(), classified.effect() == Effect::None),
                (kind, no_effect),
                "{shown}"
            );
            assert_eq!(retried_request_error(error, "here").effect(), Effect::Possible, "{shown}");
        }
    }

    #[test]
    fn unreachable_network_is_reported() {
        let error = request_error(io(io::ErrorKind::NetworkUnreachable), "here");
        assert!(error.to_string().contains("this machine's network"), "{error}");
    }

    #[test]
    fn a_timeout_is_not_reported_as_an_interrupted_connection() {
        let error = request_error(io(io::ErrorKind::TimedOut), "here");
        assert!(error.to_string().contains("no response within"), "{error}");
    }

    #[test]
    fn a_cause_appears_once_in_the_chain() {
        for error in
            [io(io::ErrorKind::ConnectionRefused), parse_error("NOAUTH Authentication required.").unwrap()]
        {
            let expected = error.to_string();
            let classified = connect_error(error, "here");
            let causes = std::iter::successors(classified.source(), |&cause| cause.source());
            assert_eq!(causes.map(ToString::to_string).collect::<Vec<String>>(), [expected]);
        }
    }

    /// The wrapped messages are from Redis 6.2.5. Redis 7.0 puts the location after the cause.
    #[test]
    fn script_errors_are_classified_alike_on_old_and_new_servers() {
        let call = "ERR Error running script (call to f_b652620c7b713fe37100e275ef452e9b375fe26d): ";
        for (cause, kind) in [
            (
                "@user_script: 1: -READONLY You can't write against a read only replica.",
                ErrorKind::Unavailable,
            ),
            (
                "@user_script: 1: -OOM command not allowed when used memory > 'maxmemory'.",
                ErrorKind::Unavailable,
            ),
            (
                "@user_script: 1: -MISCONF Redis is configured to save RDB snapshots, but …",
                ErrorKind::Unavailable,
            ),
            (
                "@user_script: 1: The user executing the script can't run this command or subcommand",
                ErrorKind::Auth,
            ),
            ("WRONGTYPE Operation against a key holding the wrong kind of value", ErrorKind::UnsafeConfig),
            (
                "@user_script: 1: Wrong number of args calling Redis command From Lua script",
                ErrorKind::Unexpected,
            ),
        ] {
            // A script can either raise the error or return it.
            for message in [format!("-{call}@user_script:1: {cause}\r\n"), format!("-{cause}\r\n")] {
                let error =
                    redis::parse_redis_value(message.as_bytes()).unwrap().extract_error().unwrap_err();
                let classified = request_error(unwrap_script_error(error, ""), "here");
                assert_eq!(classified.kind(), kind, "{message}: {classified}");
            }
        }
        let new =
            "-READONLY You can't write against a read only replica. script: 2d1e, on @user_script:1.\r\n";
        let error = redis::parse_redis_value(new.as_bytes()).unwrap().extract_error().unwrap_err();
        assert_eq!(unwrap_script_error(error, "").kind(), Redis::Server(Server::ReadOnly));
    }

    /// Redis 6.2 and 7.0 report the line number in the script, and later versions report the command.
    #[test]
    fn permission_error_includes_the_command() {
        let denied = "The user executing the script can't run this command or subcommand";
        for message in [
            format!("ERR Error running script (call to f_1): @user_script:2: @user_script: 2: {denied}"),
            format!("ERR {denied} script: 2d1e, on @user_script:2."),
            "NOPERM ACL failure in script: User ann has no permissions to run the 'zadd' command".to_owned(),
            "ERR this user has no permissions to run the 'zadd' command".to_owned(),
        ] {
            let error = unwrap_script_error(
                parse_error(&message).unwrap(),
                "local place\nplace = redis.call('ZADD', KEYS[1])",
            );
            let classified = request_error(error, "here");
            assert_eq!(classified.kind(), ErrorKind::Auth, "{message}: {classified}");
            assert!(classified.to_string().contains("to run ZADD"), "{message}: {classified}");
        }
    }
}
