//! The way from an address to a connection to a server that keeps locks.

use std::{
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use lock_core::{
    Error, ErrorKind, Options, Result,
    backend::{BoxFuture, check_format},
};
use tokio::time;

use crate::{
    client::{batch::ScriptBatch, connection::Connection, format_version},
    config::Target,
    error,
    protocol::{
        info::{check, fields, is_loading},
        scripts::Script,
    },
};

/// The pause between questions to a server that still loads its data.
const PAUSE: Duration = Duration::from_millis(20);

pub(crate) struct Dialer {
    pub(crate) target: Arc<Target>,
    pub(crate) server: String,
    pub(crate) request_timeout: Duration,
    pub(crate) time: Duration,
    pub(crate) scripts: Vec<&'static LazyLock<Script>>,
    pub(crate) batch: Option<Arc<ScriptBatch>>,
    pub(crate) handshake: Option<Box<dyn Handshake>>,
    /// An example of the channels on which waiters hear of their turn.
    pub(crate) channel: Option<String>,
    /// Whether the user may tell waiters of their turn.
    pub(crate) may_publish: AtomicBool,
    /// The name of the key that contains the number of the format.
    pub(crate) format: Option<String>,
    /// Whether a request may have keys of many locks: not in a cluster, nor on a server that could be part of a
    /// cluster.
    pub(crate) takes_many: AtomicBool,
    pub(crate) is_inspect_only: bool,
}

/// A check that runs first on each new connection. If it fails, the connection is not used.
pub trait Handshake: Send + Sync {
    /// Runs the handshake. `told` is the server's `INFO` response, or `None` if the user isn't allowed to run `INFO`.
    fn run<'a>(&'a self, connection: &'a Connection, told: Option<&'a str>) -> BoxFuture<'a, Result<()>>;
}

impl Dialer {
    pub(crate) async fn dial_in_time(&self) -> Result<Connection> {
        let limit = self.time;
        time::timeout(limit, self.dial()).await.unwrap_or_else(|_| {
            let error = if limit < Options::MIN_TTL {
                // With so short a limit, no server need be at fault.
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
    async fn read_format(&self, connection: &Connection) -> Option<Option<String>> {
        // In a cluster, the node that has the number may be silent while others serve.
        time::timeout(self.request_timeout / 4, format_version::read(connection, self.format.as_ref()?))
            .await
            .ok()?
            .ok()
    }

    async fn dial(&self) -> Result<Connection> {
        let failed = |error| error::connect_error(error, &self.server);
        let limit = self.request_timeout;
        let (connection, seeds) = tokio::join!(self.target.connect(limit), self.target.check_seeds(limit));
        let connection: Connection = match connection {
            Ok(connection) => connection,
            // The client library does not report why a password was rejected, at least up to version 1.8.1.
            Err(error)
                if error.kind() == redis::ErrorKind::AuthenticationFailed
                    && self.target.has_needless_password(limit / 4).await =>
            {
                let message: &str = "cannot connect to Redis: a password was given, but the server doesn't \
                                     use one; remove the password";
                return Err(Error::new(ErrorKind::Auth, message).with_server(&self.server).without_effect());
            }
            Err(error) => return Err(failed(error)),
        };
        seeds?;
        let started = time::Instant::now();
        let told = loop {
            // Sent alone, and short: a server that turns clients away says here why, and hangs up on everything that
            // follows.
            let told = match connection.info().await {
                Err(error) if error.kind() == redis::ErrorKind::Server(redis::ServerErrorKind::NoPerm) => {
                    None
                }
                told => Some(told.map_err(failed)?),
            };
            if !is_loading(told.as_deref()) || started.elapsed() > self.time / 2 {
                break told;
            }
            // why: a server that was just started may be ready in a moment.
            time::sleep(PAUSE).await;
        };
        let in_cluster = fields(told.as_deref(), "cluster_enabled").any(|enabled| enabled == "1");
        let takes_many = connection.to_one_server().is_some() && !in_cluster;
        self.takes_many.store(takes_many, Ordering::Relaxed);
        let named = |error: Error| error.with_server(&self.server);
        if self.is_inspect_only {
            check(told.as_deref(), true).map_err(named).map_err(Error::without_effect)?;
            if let Some(found) = self.read_format(&connection).await.flatten() {
                check_format(&found).map_err(named)?;
            }
            return Ok(connection);
        }
        let batch = self.batch.as_ref().filter(|_| takes_many);
        let connection = match batch {
            Some(batch) => connection.with_batch(batch, limit),
            None => connection,
        };
        let together = batch.map(|batch| &batch.script).filter(|script| !script.is_left_before);
        let scripts: Vec<&Script> = self.scripts.iter().map(|script| &***script).chain(together).collect();
        // Sent together, since each round trip counts where leases are short and servers far.
        let may_publish = async {
            match &self.channel {
                Some(channel) => connection.may_publish(channel).await,
                None => Ok(true),
            }
        };
        let kept = self.read_format(&connection);
        let (loaded, may_publish, kept) = if self.target.is_one_server() {
            tokio::join!(connection.load(&scripts), may_publish, kept)
        } else {
            // The library's connection to a cluster may hang if several of these requests are sent together.
            (connection.load(&scripts).await, may_publish.await, kept.await)
        };
        loaded.map_err(failed)?;
        let may_publish = may_publish.unwrap_or(true);
        self.may_publish.store(may_publish, Ordering::Relaxed);
        if !may_publish {
            let server = &self.server;
            tracing::warn!(
                server,
                channel = self.channel,
                "the user isn't allowed to use Pub/Sub channels, so waiters have to poll; grant PUBLISH, \
                 SUBSCRIBE and the channels under the prefix (ACL SETUSER … &<prefix>:*)"
            );
        }
        check(told.as_deref(), self.target.accepts_eviction).map_err(named).map_err(Error::without_effect)?;
        if let (Some(name), Some(kept)) = (&self.format, kept) {
            format_version::settle(&connection, name, kept).await.map_err(named)?;
        }
        if let Some(handshake) = &self.handshake {
            handshake.run(&connection, told.as_deref()).await.map_err(named)?;
        }
        Ok(connection)
    }
}
