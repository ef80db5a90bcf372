//! Opens a connection, checks that the server is safe for locks, and loads the scripts.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use lock_core::{
    Credential, Error, ErrorKind, Options, Result,
    backend::{BoxFuture, check_format, with_step_timeout},
    movable::sharded_prefix_error,
};
use tokio::time;

use crate::{
    client::{
        batch::ScriptBatch,
        client_info::InfoCommands,
        connection::Connection,
        format_version,
        gate::{ConnectionGate, Gate},
    },
    config::Target,
    error,
    protocol::{
        info::{check, fields, is_loading},
        scripts::Script,
    },
};

/// How often to check whether a server has finished loading its data.
const LOADING_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The round trip time from which a cluster's seeds are checked again, because the first check may have skipped all.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(250);

/// The settings for a node's connections, and what the last connection found out about the server.
pub(crate) struct Connector {
    pub(crate) target: Arc<Target>,
    pub(crate) server: String,
    pub(crate) request_timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) scripts: Vec<&'static LazyLock<Script>>,
    pub(crate) batch: Option<Arc<ScriptBatch>>,
    pub(crate) client_info: Option<Arc<InfoCommands>>,
    pub(crate) handshake: Option<Box<dyn Handshake>>,
    /// One of the channels on which waiters are notified. It is used to check the user's permissions.
    pub(crate) channel: Option<String>,
    /// Whether the user is allowed to notify waiters.
    pub(crate) may_publish: AtomicBool,
    /// The key that stores the format version.
    pub(crate) format: Option<String>,
    /// The command that finds out whether the prefix is set up for sharding.
    pub(crate) sharding_check: Option<redis::Cmd>,
    pub(crate) gate: Option<Arc<Gate>>,
    /// Whether one request can use the keys of several locks. It can't on a cluster, or on a server in cluster mode.
    pub(crate) has_all_keys: AtomicBool,
    /// Whether the server has rejected keys in different hash slots, although it claims not to be in a cluster.
    pub(crate) has_hash_slots: AtomicBool,
    pub(crate) is_inspect_only: bool,
    /// Whether a connection was opened before. If so, renewals may be waiting for the next one.
    pub(crate) has_connected: AtomicBool,
}

/// A check that runs first on each new connection. If it fails, the connection is not used.
pub trait Handshake: Send + Sync {
    /// Runs the handshake. `info` is the server's `INFO` response, or `None` if the user isn't allowed to run `INFO`.
    fn run<'a>(&'a self, connection: &'a Connection, info: Option<&'a str>) -> BoxFuture<'a, Result<()>>;
}

impl Connector {
    /// Opens a connection. Calls `on_step` after each round trip, and periodically while it waits for credentials.
    pub(crate) async fn open(
        &self,
        ttl: Duration,
        mut on_step: impl FnMut(),
    ) -> Result<(Connection, Option<Credential>)> {
        let mut login =
            pin!(self.target.log_in(self.request_timeout, |target| self.connect_with_timeout(target, ttl)));
        poll_fn(|context| {
            let poll = login.as_mut().poll(context);
            if poll.is_pending() {
                on_step();
            }
            poll
        })
        .await
        .inspect(|_| self.has_connected.store(true, Ordering::Relaxed))
    }

    async fn connect_with_timeout(&self, target: Target, ttl: Duration) -> Result<Connection> {
        let limit = self.connect_timeout;
        with_step_timeout(limit, self.connect(&target, ttl)).await.unwrap_or_else(|| {
            let error = if limit < Options::MIN_TTL {
                // Such a short timeout can expire even if the server is healthy.
                Error::no_response(limit)
            } else {
                let protocol = self.target.protocol();
                let message = format!(
                    "cannot connect to Redis: timed out after {limit:?}; check that the server is reachable \
                     and that this port serves {protocol}"
                );
                Error::new(ErrorKind::Unavailable, message)
            };
            Err(error.with_server(&self.server).without_effect())
        })
    }

    /// Returns the stored format version, which may be missing, or `None` if it could not be read.
    async fn read_format(&self, connection: &Connection, round_trip: Duration) -> Option<Option<String>> {
        let read = format_version::read(connection, self.format.as_ref()?);
        if connection.to_one_server().is_some() {
            return read.await.ok();
        }
        // In a cluster, the node that stores the version may be unresponsive while the others work.
        time::timeout(self.request_timeout / 4 + round_trip, read).await.ok()?.ok()
    }

    /// Only checks the first connection, because held locks need the later ones. A user who isn't allowed to read the
    /// data of sharded locks can still use ordinary ones.
    async fn is_sharded(&self, connection: &Connection) -> bool {
        let is_first = !self.has_connected.load(Ordering::Relaxed);
        let Some(check) = self.sharding_check.as_ref().filter(|_| is_first) else { return false };
        connection.query(check).await.is_ok_and(|(value,): (Option<String>,)| value.is_some())
    }

    async fn connect(&self, target: &Target, ttl: Duration) -> Result<Connection> {
        let is_reconnect = self.has_connected.load(Ordering::Relaxed);
        if target.has_unused_username() && !is_reconnect {
            tracing::warn!(
                server = self.server,
                "ignoring the username of the Redis URL, because there is no password; add a password, or \
                 remove the username to connect as the default user"
            );
        }
        let started = time::Instant::now();
        let limit = self.request_timeout;
        let (connection, seeds) = tokio::join!(
            target.connect(limit, ttl, is_reconnect),
            target.check_seeds(limit, Duration::ZERO, is_reconnect)
        );
        let connection = match connection {
            Ok(connection) => connection,
            // The client library does not report why a password was rejected, at least up to version 1.8.1.
            Err(error) if error.kind() == redis::ErrorKind::AuthenticationFailed => {
                return Err(error::authentication_error(error, target.authenticate().await, &self.server));
            }
            Err(error) => return Err(error::connect_error(error, &self.server)),
        };
        seeds?;
        let may_stall = self.is_cluster_reconnect(&connection) && target.rotates();
        let prepare = self.prepare(target, connection);
        if !may_stall {
            return prepare.await;
        }
        // If the password is rotated now, the client library keeps retrying the old one. Logging in took several round
        // trips, so a cluster that is only slow responds within this limit.
        let limit = limit.max(started.elapsed());
        with_step_timeout(limit, prepare).await.ok_or_else(|| Error::no_response(limit).without_effect())?
    }

    fn is_cluster_reconnect(&self, connection: &Connection) -> bool {
        connection.to_one_server().is_none() && self.has_connected.load(Ordering::Relaxed)
    }

    /// Checks the server behind a new connection, loads the scripts, and runs the handshake.
    async fn prepare(&self, target: &Target, connection: Connection) -> Result<Connection> {
        let to_error = |error| error::connect_error(error, &self.server);
        let limit = self.request_timeout;
        let started = time::Instant::now();
        let info = loop {
            // This request is short and not pipelined. A server that rejects the client responds to it with the reason,
            // and closes the connection on anything that follows.
            let info = match connection.info().await {
                Err(error) if error.kind() == redis::ErrorKind::Server(redis::ServerErrorKind::NoPerm) => {
                    // The first connection was allowed to, so the user may have been replaced.
                    let needs_info = !self.is_inspect_only && !target.accepts_eviction;
                    if needs_info && self.has_connected.load(Ordering::Relaxed) {
                        return Err(to_error(error));
                    }
                    None
                }
                info => Some(info.map_err(to_error)?),
            };
            if !is_loading(info.as_deref()) || started.elapsed() > self.connect_timeout / 2 {
                break info;
            }
            // why: a server that was just started may be ready in a moment.
            time::sleep(LOADING_POLL_INTERVAL).await;
        };
        let round_trip = started.elapsed();
        if round_trip >= SLOW_ROUND_TRIP {
            target.check_seeds(limit, round_trip.min(limit), self.is_cluster_reconnect(&connection)).await?;
        }
        let in_cluster = fields(info.as_deref(), "cluster_enabled").any(|enabled| enabled == "1");
        let has_all_keys = connection.to_one_server().is_some()
            && !in_cluster
            && !self.has_hash_slots.load(Ordering::Relaxed);
        self.has_all_keys.store(has_all_keys, Ordering::Relaxed);
        let with_server = |error: Error| error.with_server(&self.server);
        if self.is_inspect_only {
            check(info.as_deref(), true).map_err(with_server).map_err(Error::without_effect)?;
            if let Some(found) = self.read_format(&connection, round_trip).await.flatten() {
                check_format(&found).map_err(with_server)?;
            }
            return Ok(connection);
        }
        target.failover.check(!has_all_keys).map_err(with_server)?;
        if info.is_none() && target.failover.replicas.is_some() {
            let message =
                "cannot count the server's replicas, as `replicas` requires; allow INFO for this user";
            return Err(with_server(Error::new(ErrorKind::Auth, message).without_effect()));
        }
        let gate = self.gate.clone().map(|gate| ConnectionGate::new(gate, has_all_keys));
        let connection = connection.with_client_info(self.client_info.clone()).with_gate(gate);
        let batch = self.batch.as_ref().filter(|_| has_all_keys);
        let connection = match batch {
            Some(batch) => connection.with_batch(batch, limit),
            None => connection,
        };
        let batch_script = batch.map(|batch| &batch.script).filter(|script| !script.is_preloaded);
        let scripts: Vec<&Script> = if self.is_cluster_reconnect(&connection) {
            // Each script would take a round trip. A node that lacks one gets it with the first request that needs it.
            Vec::new()
        } else {
            self.scripts.iter().map(|script| &***script).chain(batch_script).collect()
        };
        // These requests are pipelined, because every round trip matters with short leases and distant servers.
        let may_publish = async {
            match &self.channel {
                Some(channel) => connection.may_publish(channel).await,
                None => Ok(true),
            }
        };
        let stored_format = self.read_format(&connection, round_trip);
        let (loaded, may_publish, stored_format, is_sharded) = if connection.to_one_server().is_some() {
            tokio::join!(connection.load(&scripts), may_publish, stored_format, self.is_sharded(&connection))
        } else {
            // The library's connection to a cluster may hang if several of these requests are sent together.
            (connection.load(&scripts).await, may_publish.await, stored_format.await, false)
        };
        loaded.map_err(to_error)?;
        if is_sharded {
            return Err(with_server(sharded_prefix_error()));
        }
        let may_publish = may_publish.unwrap_or(true);
        let could_publish = self.may_publish.swap(may_publish, Ordering::Relaxed);
        if could_publish && !may_publish {
            let server = &self.server;
            tracing::warn!(
                server,
                channel = self.channel,
                "the user isn't allowed to use Pub/Sub channels, so waiters have to poll; add \
                 `+publish +subscribe &<prefix>:*` to its ACL rules or access string"
            );
        }
        check(info.as_deref(), self.target.accepts_eviction)
            .map_err(with_server)
            .map_err(Error::without_effect)?;
        if let (Some(name), Some(stored_format)) = (&self.format, stored_format) {
            format_version::check_or_store(&connection, name, stored_format).await.map_err(with_server)?;
        }
        // This comes after the checks, because it writes to the server.
        if let Some(gate) = connection.gate() {
            gate.greet(&connection).await.map_err(to_error)?;
        }
        if let Some(handshake) = &self.handshake {
            handshake.run(&connection, info.as_deref()).await.map_err(with_server)?;
        }
        Ok(connection)
    }
}
