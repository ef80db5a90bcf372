//! Decides which errors a new connection can fix, and retries the request over one.

use std::sync::atomic::Ordering;

use lock_core::{
    Error, ErrorKind, Result,
    backend::{BootInstant, Effect, restart_timeout},
};
use redis::{RedisError, Value};

use crate::{
    client::{
        Node, Request, Response, SharedNode,
        connect::Connector,
        pool::{LiveConnection, RuntimeKind},
    },
    error,
    protocol::scripts::is_unknown_script,
};

impl Node {
    /// Retries a script once if it may succeed over a new connection.
    pub(super) async fn retry(
        &self,
        runtime_kind: RuntimeKind,
        first: &LiveConnection,
        error: RedisError,
        request: Request<'_>,
    ) -> Result<Response<Value>> {
        let Connector { target, request_timeout, .. } = &self.shared.connector;
        let is_outdated_user = match target.provider.as_ref().zip(first.credential.as_ref()) {
            Some((provider, used)) if error::is_denied(&error) => {
                provider.has_other_user(used, *request_timeout).await
            }
            _ => false,
        };
        if is_outdated_user {
            self.shared.connections.lock().retire(first.id, self.shared.ttl);
        } else if error.code() == Some("CROSSSLOT")
            && first.connection.gate().is_some_and(|gate| gate.open_key().is_some())
        {
            // A sharding proxy needs a gate in each bucket, like a cluster.
            self.shared.connector.has_hash_slots.store(true, Ordering::Relaxed);
            self.shared.connections.lock().retire_all_if_live(first.id, self.shared.ttl);
        } else if !may_be_demoted(first, &error) {
            return self.retry_if_broken(runtime_kind, first, error, request).await;
        }
        restart_timeout();
        // A script can be denied a command after it has written something.
        let repeated = is_outdated_user || first.connection.retries_requests();
        let with_effect = |error: Error| if repeated { error.with_effect(Effect::Possible) } else { error };
        // The connection of the other runtime is no fallback here, because it would be rejected too.
        let second = self.open(runtime_kind, None).await.map_err(with_effect)?;
        let value = self.send(&second, BootInstant::now(), request).await;
        Ok(Response {
            value: value.map_err(|error| with_effect(self.request_error(&second, error)))?,
            repeated,
        })
    }

    /// Retries a script once if `error` shows that the first connection was broken.
    async fn retry_if_broken(
        &self,
        runtime_kind: RuntimeKind,
        first: &LiveConnection,
        error: RedisError,
        request: Request<'_>,
    ) -> Result<Response<Value>> {
        let is_broken =
            is_disconnected(&error) || is_unknown_script(&error) || self.shared.needs_login(first, &error);
        if !is_broken || error.is_timeout() {
            return Err(self.request_error(first, error));
        }
        tracing::debug!(%error, server = self.server(), "the connection was interrupted; retrying");
        if !error.is_io_error() {
            restart_timeout();
        }
        let may_have_run = !is_unknown_script(&error) || first.connection.retries_requests();
        // The first request may have been executed, so a failure from here on must not claim to be without effect.
        let broken = |cause: Error| {
            if cause.kind() == ErrorKind::Auth || cause.is_recovery_pause() {
                return cause.with_effect(Effect::Possible).transient();
            }
            Error::new(
                ErrorKind::Unavailable,
                "the connection to Redis was interrupted and the retry failed; the request may have taken \
                 effect",
            )
            .with_server(self.server())
            .with_source(cause)
        };
        let failed_at = BootInstant::now();
        let second = self.live(runtime_kind).await.map_err(broken)?;
        let value = self.send(&second, BootInstant::now(), request).await;
        if second.connected_at < failed_at && value.as_ref().is_err_and(is_disconnected) {
            // The retry fell back to an older connection, which was broken too. Report why a new one can't be opened.
            self.live(runtime_kind).await.map_err(broken)?;
        }
        let value = value.map_err(|error| broken(self.request_error(&second, error)))?;
        Ok(Response { value, repeated: may_have_run })
    }
}

impl SharedNode {
    /// Returns whether a new connection with the current credentials may fix `error`. That is the case if the login has
    /// expired, or if the cluster client can't reconnect to a node with the credentials that it started with.
    pub(super) fn needs_login(&self, live: &LiveConnection, error: &RedisError) -> bool {
        error::is_logged_out(error) || (self.can_become_outdated(live) && error::is_node_lost(error))
    }
}

/// Returns whether the connection to the server, or to every node of a cluster, has failed.
fn is_disconnected(error: &RedisError) -> bool {
    error.is_io_error() || error.kind() == redis::ErrorKind::ClusterConnectionNotFound
}

/// Returns whether the connection must be replaced.
pub(super) fn must_reconnect(live: &LiveConnection, error: &RedisError) -> bool {
    error.is_unrecoverable_error() || is_unknown_script(error) || may_be_demoted(live, error)
}

/// Returns whether there may be a new primary. Until Sentinel demotes the old one, that only notices that its replicas
/// have left. A cluster redirects its clients instead.
fn may_be_demoted(live: &LiveConnection, error: &RedisError) -> bool {
    match error.code() {
        Some("READONLY") => true,
        Some("NOREPLICAS") => !live.connection.retries_requests(),
        _ => false,
    }
}
