//! A Redis client that reconnects after failures, and ensures that a cleanup runs after the acquire that it cancels.
//!
//! Redis executes the requests of one connection in the order in which they were sent. An acquire without a response
//! may still be executed later, so its cleanup must follow it over the same connection. A connection has three states:
//!
//! - A *live* connection serves new requests. There is one in the background runtime, and often another in the caller's
//!   runtime (`RuntimeKind`). Each records when a caller last abandoned a request.
//! - A *broken* connection is dropped, and the request is retried once over a new one. `Response::repeated` reports
//!   that, because the first attempt may have been executed too. An idle connection counts as broken if a new one
//!   can be opened before it responds to its next request.
//! - An unresponsive connection is *retired*: new requests use a new connection, but the old one stays open for a TTL.
//!   The network may recover and deliver its requests, so `run_everywhere` sends the cleanup over it too.
//!
//! Ordering is not enough if a connection broke after the acquire, or if the cluster client retries requests.
//! `keeps_order_since` detects that, and the backend must then make the server reject delayed requests.

pub(crate) mod abandoned;
pub(crate) mod batch;
pub(crate) mod cleanup;
mod client_info;
#[cfg(feature = "cluster")]
mod cluster;
pub(crate) mod connect;
pub(crate) mod connection;
mod dial;
#[cfg(feature = "cluster")]
mod dial_pacer;
#[cfg(feature = "cluster")]
mod discovery;
mod durability;
mod format_version;
pub(crate) mod gate;
mod look;
pub(crate) mod mailbox;
mod pool;
pub(crate) mod pubsub;
mod renewal;
pub(crate) mod reservations;
mod retry;
#[cfg(feature = "cluster")]
mod seeds;
#[cfg(feature = "sentinel")]
mod sentinel;
pub(crate) mod server_run;
mod term;
mod transport;
pub mod voting;

use std::{
    fmt,
    future::pending,
    io,
    pin::pin,
    sync::{
        Arc, LazyLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::try_join_all;
use lock_core::{
    __private::{ClientInfo, PerRuntime, Progress},
    Error, Result,
    backend::{BootInstant, Effect, ReconnectBackoff, SharedAttempt, restart_timeout},
};
use parking_lot::Mutex;
use redis::{FromRedisValue, RedisError, RedisResult, Value};
use tokio::{
    runtime::Handle,
    time::{self, Instant},
};

use crate::{
    client::{
        batch::{BatchScripts, ScriptBatch},
        client_info::InfoCommands,
        connect::{Connector, Handshake},
        connection::Request,
        gate::Gate,
        pool::{Connections, LiveConnection, RuntimeKind},
    },
    config::Target,
    error,
    protocol::{
        names::Prefix,
        scripts::{INSPECT, RENEW, Script},
    },
};

/// A connection is idle after this long without a response, or after one TTL if that is shorter. The network may have
/// dropped an idle connection without closing it.
const IDLE_AFTER: Duration = Duration::from_secs(60);

/// A Redis server or cluster, reached over one connection at a time. If the node was created outside the background
/// runtime, a second connection serves the requests from that runtime.
pub struct Node {
    pub(crate) shared: Arc<SharedNode>,
    connecting: PerRuntime<SharedAttempt<Arc<LiveConnection>>>,
}

/// The part of a node that is shared with the task that connects.
pub(crate) struct SharedNode {
    pub(crate) connector: Connector,
    /// How long a retired connection stays open, because it may still carry an acquire.
    pub(crate) ttl: Duration,
    pub(crate) connections: Mutex<Connections>,
    /// For each runtime, delays its attempts to connect.
    backoff: [ReconnectBackoff; 2],
    /// For each runtime, reports the steps of its attempt to connect.
    connect_progress: [Progress; 2],
    background: Handle,
    /// Starts the task that follows the members of a cluster.
    #[cfg(feature = "cluster")]
    discovery: std::sync::Once,
}

impl Node {
    /// Creates a node without connecting. Its connections run in `runtime`, which must not share threads with the
    /// callers. Requests from the caller's runtime use a connection in that runtime.
    #[must_use]
    pub fn new(target: Arc<Target>, request_timeout: Duration, ttl: Duration, runtime: &Handle) -> Self {
        let connector = Connector {
            server: target.server(),
            has_all_keys: AtomicBool::new(!target.is_cluster()),
            connect_timeout: target.connect_timeout(target.round_trips_per_step() * request_timeout),
            target,
            request_timeout,
            scripts: vec![&RENEW, &INSPECT],
            handshake: None,
            channel: None,
            may_publish: AtomicBool::new(true),
            format: None,
            sharding_check: None,
            gate: None,
            batch: None,
            client_info: None,
            has_hash_slots: AtomicBool::new(false),
            is_inspect_only: false,
            has_connected: AtomicBool::new(false),
        };
        // A caller's timeout only restarts a few times, so responses that arrive together count as one step.
        let connect_progress = [(); 2].map(|()| Progress::new(connector.request_timeout / 16));
        let shared = SharedNode {
            connector,
            ttl,
            connections: Mutex::default(),
            backoff: Default::default(),
            connect_progress,
            background: runtime.clone(),
            #[cfg(feature = "cluster")]
            discovery: std::sync::Once::new(),
        };
        let connecting = PerRuntime::new(runtime).map(|runtime| SharedAttempt::new(runtime.clone()));
        Self { shared: Arc::new(shared), connecting }
    }

    fn configure(mut self, configure: impl FnOnce(&mut Connector)) -> Self {
        configure(
            &mut Arc::get_mut(&mut self.shared)
                .expect("it is shared with nobody before it is used")
                .connector,
        );
        self
    }

    /// Loads this script into the server too, over each new connection. On a cluster, only the first one loads it.
    #[must_use]
    pub fn with_script(self, script: &'static LazyLock<Script>) -> Self {
        self.configure(|connector| connector.scripts.push(script))
    }

    /// Batches the acquires and releases of concurrent callers.
    #[must_use]
    pub fn with_batches(self, scripts: BatchScripts) -> Self {
        self.configure(|connector| connector.batch = Some(Arc::new(ScriptBatch::new(scripts))))
    }

    /// Stores `info` with every call of one of the `acquires`. On Redis Cluster, the `renewals` extend it. The first
    /// key of each script must be the lock.
    #[must_use]
    pub fn with_client_info(
        self,
        info: Arc<ClientInfo>,
        prefix: &Prefix,
        acquires: &[&'static Script],
        renewals: &[&'static Script],
    ) -> Self {
        let commands = InfoCommands::new(info, prefix, acquires, renewals);
        self.configure(|connector| connector.client_info = Some(Arc::new(commands)))
    }

    /// Runs this handshake on each new connection.
    #[must_use]
    pub fn with_handshake(self, handshake: impl Handshake + 'static) -> Self {
        self.configure(|connector| connector.handshake = Some(Box::new(handshake)))
    }

    /// Checks on each new connection that the user is allowed to publish on `channel`, and warns when that stops.
    #[must_use]
    pub fn with_channel(self, channel: String) -> Self {
        self.configure(|connector| connector.channel = Some(channel))
    }

    /// Checks on each new connection that the server doesn't store its locks in a newer format. The key `name` holds
    /// the format version.
    #[must_use]
    pub fn with_format(self, name: String) -> Self {
        self.configure(|connector| connector.format = Some(name))
    }

    /// Rejects the first connection if `command` returns a value, which shows that the prefix is set up for sharding.
    /// It must be an `MGET` or `HMGET` of one value.
    #[must_use]
    pub fn with_sharding_check(self, command: &[&str]) -> Self {
        let mut check = redis::Cmd::new();
        check.arg(command);
        self.configure(|connector| connector.sharding_check = Some(check))
    }

    /// Makes [gated](Script::gated) scripts pass `gate`, unless the node is only used to list and break locks.
    #[must_use]
    pub fn with_gate(self, gate: Gate) -> Self {
        self.configure(|connector| connector.gate = Some(Arc::new(gate)))
    }

    /// Sets whether the node is only used to list and break locks. Connecting then writes nothing, accepts any
    /// `maxmemory-policy`, and skips the [handshake](Self::with_handshake).
    #[must_use]
    pub fn with_inspect_only(self, is_inspect_only: bool) -> Self {
        self.configure(|connector| connector.is_inspect_only = is_inspect_only)
    }

    /// Sets the timeout for each round trip while connecting. The default is the request timeout, or longer if
    /// unresponsive servers may have to be skipped.
    #[must_use]
    pub fn with_connect_timeout(self, connect_timeout: Duration) -> Self {
        self.configure(|connector| connector.connect_timeout = connect_timeout)
    }

    /// Returns the server's host and port, without credentials.
    #[must_use]
    pub fn server(&self) -> &str {
        &self.shared.connector.server
    }

    /// Returns whether the target has a credential provider.
    #[must_use]
    pub fn has_credential_provider(&self) -> bool {
        self.shared.connector.target.provider.is_some()
    }

    /// Returns how many leases a single request renews.
    ///
    /// The server does nothing else during such a request, which takes about a tenth of a millisecond.
    #[must_use]
    pub fn max_renewals_per_request(&self) -> usize {
        if self.has_all_keys() { 32 } else { 1 }
    }

    /// Returns whether one script can use the keys of different locks, which it can't on Redis Cluster. Until the node
    /// [has connected](Self::has_connected), this only reflects the URL.
    #[must_use]
    pub fn has_all_keys(&self) -> bool {
        self.shared.connector.has_all_keys.load(Ordering::Relaxed)
    }

    /// Returns whether a connection has ever been opened.
    #[must_use]
    pub fn has_connected(&self) -> bool {
        self.shared.connector.has_connected.load(Ordering::Relaxed)
    }

    /// Returns whether the user is allowed to notify waiters. If not, other clients with the same credentials can't
    /// notify this process either.
    #[must_use]
    pub fn may_publish(&self) -> bool {
        self.shared.connector.may_publish.load(Ordering::Relaxed)
    }

    /// Returns whether every connection that [`connect`](Self::connect) would open is already open.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        let connections = self.shared.connections.lock();
        connections
            .runtimes_in_use(self.runtime_kind())
            .chain(self.renews_locks().then_some(RuntimeKind::Background))
            .all(|runtime_kind| connections.live(runtime_kind).is_some())
    }

    /// Returns whether all abandoned requests since `since` used the same connection, and
    /// [`run_everywhere`](Self::run_everywhere) uses it too. The server then executes each of them once, in order.
    #[must_use]
    pub fn keeps_order_since(&self, since: BootInstant) -> bool {
        let connections = self.shared.connections.lock();
        connections.keeps_order_since(since, connections.cleanup_runtime(since, self.runtime_kind()))
    }

    /// Returns whether an ordinary request from this runtime is executed after all abandoned requests since `since`.
    #[must_use]
    pub fn comes_after(&self, since: BootInstant) -> bool {
        let connections = self.shared.connections.lock();
        let current = self.runtime_kind();
        connections.cleanup_runtime(since, current) == current
            && connections.keeps_order_since(since, current)
    }

    pub(crate) fn runtime_kind(&self) -> RuntimeKind {
        if self.connecting.caller_if_current().is_some() {
            RuntimeKind::Caller
        } else {
            RuntimeKind::Background
        }
    }

    /// Applies a timeout that uses the background runtime's clock. That clock keeps running after the caller's runtime
    /// has shut down, so another task can finish the request.
    pub fn timeout<F: Future>(&self, limit: Duration, request: F) -> time::Timeout<F> {
        let _entered = self.shared.background.enter();
        time::timeout(limit, request)
    }

    /// Returns the live connection, or opens one in a separate task. Each runtime makes one attempt at a time.
    async fn live(&self, runtime_kind: RuntimeKind) -> Result<Arc<LiveConnection>> {
        let current = self.shared.connections.lock().live(runtime_kind).cloned();
        match current {
            Some(live) => Ok(live),
            // Rare paths are boxed, so that they don't enlarge the future of every request.
            None => Box::pin(self.reconnect(runtime_kind)).await,
        }
    }

    async fn reconnect(&self, runtime_kind: RuntimeKind) -> Result<Arc<LiveConnection>> {
        // If the server accepts no more clients, or the new connection is unresponsive, fall back to the connection in
        // the caller's runtime, so that held locks aren't lost.
        let fallback = || self.shared.connections.lock().live(RuntimeKind::Caller).cloned();
        let mut open = pin!(self.open(runtime_kind, None));
        let result = match self.timeout(self.shared.connector.request_timeout / 3, &mut open).await {
            Ok(result) => result,
            Err(_) => match fallback() {
                Some(live) => Ok(live),
                None => open.await,
            },
        };
        result.or_else(|error| fallback().ok_or(error)).inspect(|_| restart_timeout())
    }

    /// Opens a connection, unless there is a live one other than `suspect`. Each step restarts the caller's timeout.
    async fn open(&self, runtime_kind: RuntimeKind, suspect: Option<u64>) -> Result<Arc<LiveConnection>> {
        let current = || {
            self.shared.connections.lock().live(runtime_kind).filter(|live| Some(live.id) != suspect).cloned()
        };
        let connecting = self
            .connecting
            .caller()
            .filter(|_| runtime_kind == RuntimeKind::Caller)
            .unwrap_or(self.connecting.background());
        let shared = Arc::clone(&self.shared);
        let attempt = pin!(connecting.run(current, || async move { shared.reconnect(runtime_kind).await }));
        let opened = if self.is_one_server() {
            self.shared.connect_progress[runtime_kind as usize].follow(attempt).await
        } else {
            // With several servers, a step can also be that one of them has timed out.
            attempt.await
        };
        opened.inspect(|_| restart_timeout())
    }

    /// Returns whether the node is one server, and not a cluster of several.
    #[must_use]
    pub fn is_one_server(&self) -> bool {
        self.shared.connector.target.is_one_server()
    }

    /// Connects, and checks that the server is safe for locks. This opens the connections for the current runtime and
    /// for renewals, and reopens every connection that was used before.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable or not safe for locks.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn connect(&self) -> Result<()> {
        let runtimes_in_use: Vec<_> =
            self.shared.connections.lock().runtimes_in_use(self.runtime_kind()).collect();
        try_join_all(runtimes_in_use.into_iter().map(|runtime_kind| self.live(runtime_kind))).await?;
        // If the server becomes slow, the first renewal has no time to open its connection. This one comes second, so
        // that wrong credentials are only tried once, and a server with room for only one more client still works.
        if self.renews_locks() {
            self.live(RuntimeKind::Background).await?;
        }
        Ok(())
    }

    fn renews_locks(&self) -> bool {
        !self.shared.connector.is_inspect_only
    }

    /// Runs a script, and retries it once over a new connection if the connection was lost. The result reports a retry,
    /// because the first attempt may have been executed too.
    ///
    /// # Errors
    ///
    /// Fails if there is no connection or no response, or if the server returns an error.
    ///
    /// # Cancel safety
    ///
    /// The script may or may not be executed. A later [`run_everywhere`](Self::run_everywhere) is executed after it.
    pub async fn run<T: FromRedisValue>(
        &self,
        script: &Script,
        keys: &[&str],
        arguments: &[&str],
    ) -> Result<Response<T>> {
        let request = Request { script, keys, arguments, is_unbatched: false };
        self.run_over(self.runtime_kind(), request).await
    }

    /// Makes the server's current pause outlast leases of this `ttl`, which it may have forgotten.
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn extend_pause(&self, ttl: Duration) -> Result<()> {
        let live = self.live(self.runtime_kind()).await?;
        let Some(gate) = live.connection.gate() else { return Ok(()) };
        let response = gate.look(&live.connection, &["earlier_ttl", &ttl.as_millis().to_string()]).await;
        response.map(drop).map_err(|error| self.request_error(&live, error))
    }

    pub(crate) async fn run_over<T: FromRedisValue>(
        &self,
        runtime_kind: RuntimeKind,
        request: Request<'_>,
    ) -> Result<Response<T>> {
        let live = self.live(runtime_kind).await?;
        self.parse(&live, self.run_on(runtime_kind, &live, request).await?)
    }

    /// Converts a script's result. This is a separate step so that the code that sends a request is not generic.
    fn parse<T: FromRedisValue>(
        &self,
        live: &LiveConnection,
        response: Response<Value>,
    ) -> Result<Response<T>> {
        match redis::from_redis_value(response.value) {
            Ok(value) => Ok(Response { value, repeated: response.repeated }),
            Err(error) => Err(self.request_error(live, error.into()).with_effect(Effect::Possible)),
        }
    }

    async fn run_on(
        &self,
        runtime_kind: RuntimeKind,
        live: &Arc<LiveConnection>,
        request: Request<'_>,
    ) -> Result<Response<Value>> {
        #[cfg(feature = "cluster")]
        if request.script.purpose.is_some() && live.connection.retries_requests() {
            self.shared.connector.target.members.check_seeds()?;
        }
        let sent = BootInstant::now();
        if sent.as_nanos() - live.last_response.load(Ordering::Relaxed).min(sent.as_nanos())
            >= self.shared.idle_after_nanos()
        {
            return Box::pin(self.run_after_idle(runtime_kind, live, sent, request)).await;
        }
        match self.send(live, sent, request).await {
            Ok(value) => Ok(Response { value, repeated: false }),
            Err(error) => Box::pin(self.retry(runtime_kind, live, error, request)).await,
        }
    }

    /// Runs a script over an idle connection. If there is no response within a third of the request timeout, opens a
    /// new connection. If that is ready first, the server isn't just slow, and the script is retried over it.
    async fn run_after_idle(
        &self,
        runtime_kind: RuntimeKind,
        live: &Arc<LiveConnection>,
        sent: BootInstant,
        request: Request<'_>,
    ) -> Result<Response<Value>> {
        let timeout = self.shared.connector.request_timeout / 3;
        let replacement = async {
            let _ = self.timeout(timeout, pending::<()>()).await;
            self.open(runtime_kind, Some(live.id)).await.is_ok_and(|new| new.id != live.id)
        };
        let response = tokio::select! {
            biased;
            response = self.send(live, sent, request) => Some(response),
            true = replacement => None,
        };
        let error = match response {
            Some(Ok(value)) => return Ok(Response { value, repeated: false }),
            Some(Err(error)) => error,
            None => {
                // Treat the connection as broken. No response is expected, but the request may still be executed.
                self.shared.connections.lock().discard(live.id);
                io::Error::from(io::ErrorKind::ConnectionAborted).into()
            }
        };
        self.retry(runtime_kind, live, error, request).await
    }

    fn request_error(&self, live: &LiveConnection, error: RedisError) -> Error {
        let repeated = live.connection.retries_requests();
        let classify = if repeated { error::retried_request_error } else { error::request_error };
        classify(error, self.server())
    }

    /// Sends a request, and updates the state of the connection. It is discarded if it is broken, and retired if it
    /// stays unresponsive until the caller gives up.
    async fn send(
        &self,
        live: &Arc<LiveConnection>,
        sent: BootInstant,
        request: Request<'_>,
    ) -> RedisResult<Value> {
        let mut in_flight = InFlightGuard { shared: &self.shared, live, sent, has_response: false };
        let result = match live.connection.send(request).await {
            Err(error) if !error.is_io_error() => {
                live.last_response.fetch_max(BootInstant::now().as_nanos(), Ordering::Relaxed);
                Box::pin(self.pass_gate(live, request, error)).await
            }
            result => result,
        };
        in_flight.has_response = true;
        live.last_response.fetch_max(BootInstant::now().as_nanos(), Ordering::Relaxed);
        if let Err(error) = &result {
            // Until it is replaced, a retired connection still renews the locks on the other nodes of a cluster.
            if error.is_timeout() || self.shared.needs_login(live, error) {
                self.shared.connections.lock().retire(live.id, self.shared.ttl);
            } else if retry::must_reconnect(live, error) {
                self.shared.connections.lock().discard(live.id);
            }
        }
        result
    }
}

impl SharedNode {
    /// Returns whether the client library reconnects by itself, with credentials that may have been rotated since.
    fn can_become_outdated(&self, live: &LiveConnection) -> bool {
        live.connection.retries_requests() && self.connector.target.rotates()
    }

    /// Returns the time without a response after which a connection is idle.
    fn idle_after_nanos(&self) -> u64 {
        u64::try_from(self.ttl.min(IDLE_AFTER).as_nanos()).expect("it is at most a minute")
    }

    async fn reconnect(self: &Arc<Self>, runtime_kind: RuntimeKind) -> Result<Arc<LiveConnection>> {
        let index = runtime_kind as usize;
        self.backoff[index].wait(self.connector.request_timeout / 8).await;
        let started = BootInstant::now();
        let first_step = Instant::now();
        let on_step = || self.connect_progress[index].report(first_step);
        let (connection, credential) = self.connector.open(self.ttl, on_step).await?;
        let (live, discarded_at) = self.connections.lock().add(runtime_kind, connection, credential, started);
        #[cfg(feature = "cluster")]
        if self.connector.target.is_cluster_from_urls() {
            self.discovery
                .call_once(|| drop(self.background.spawn(discovery::refresh_members(Arc::downgrade(self)))));
        }
        if let Some(discarded_at) = discarded_at {
            self.connector.target.record_switch(discarded_at);
            if self.can_become_outdated(&live) {
                tokio::spawn(close_retired(Arc::downgrade(self), self.ttl));
            }
        }
        Ok(live)
    }

    /// Retires a connection that has not responded to anything for a long time since a request was `sent`, because a
    /// half-open connection never fails by itself. A connection that is only slow stays live, because reconnecting and
    /// sending cleanups over both connections would slow the server down further.
    fn retire_if_unresponsive(&self, live: &LiveConnection, sent: BootInstant) {
        // Cluster nodes fail independently, so responses from other nodes don't count, and reconnecting finds the node
        // that took over. They do count on a recent connection, to avoid reconnecting for every request to that node.
        let any_response_counts = !live.connection.retries_requests()
            || sent.since(live.connected_at) < 2 * self.connector.request_timeout;
        let last_response = if any_response_counts { live.last_response.load(Ordering::Relaxed) } else { 0 };
        let last = sent.as_nanos().max(last_response);
        let unresponsive_for = Duration::from_nanos(BootInstant::now().as_nanos().saturating_sub(last));
        // Half of the request timeout is enough, because the caller may have spent part of its time connecting.
        if unresponsive_for >= self.connector.request_timeout / 2 {
            self.connections.lock().retire(live.id, self.ttl);
        }
    }
}

/// Closes the retired connections once they have expired, because a cluster client retries an old password forever.
async fn close_retired(shared: Weak<SharedNode>, ttl: Duration) {
    time::sleep(ttl).await;
    if let Some(shared) = shared.upgrade() {
        shared.connections.lock().remove_expired(BootInstant::now(), ttl);
    }
}

/// The result of a script, and whether it was retried.
#[derive(Debug)]
pub struct Response<T> {
    /// What the script returned.
    pub value: T,
    /// Whether the script was sent more than once, so that an earlier attempt may have been executed too.
    pub repeated: bool,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("server", &self.server()).finish_non_exhaustive()
    }
}

/// Records that a request was abandoned if it is dropped before the response arrives.
struct InFlightGuard<'a> {
    shared: &'a SharedNode,
    live: &'a LiveConnection,
    sent: BootInstant,
    has_response: bool,
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        if self.has_response {
            return;
        }
        let Self { shared, live, sent, .. } = *self;
        live.last_abandoned.record();
        shared.retire_if_unresponsive(live, sent);
    }
}
