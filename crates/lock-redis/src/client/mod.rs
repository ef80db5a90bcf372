//! A Redis behind connections that are replaced when they fail, without an undo that overtakes its acquire.
//!
//! Redis executes the requests of one connection in the order of their sending. An acquire without an answer may still
//! be executed late, so its undo has to follow over the same connection. What happens to a connection decides how:
//!
//! - A *live* connection serves new requests. There is one in the background runtime, and often another in the caller's
//!   runtime (`Lane`). Each notes when a caller last gave up on a request without an answer.
//! - A *broken* connection is dropped, and the request is sent once more over a new one. `Answer::repeated` says so,
//!   since the first copy may have been executed too. A connection that gives no answer after a rest counts as broken.
//! - A *silent* connection is retired: new requests go over a new connection, and the silent connection is kept for a
//!   TTL. The network may recover and deliver what was sent, so `run_everywhere` sends the undo over retired
//!   connections too.
//!
//! Order alone is not enough if a connection broke since the acquire, or if the library of a cluster repeats requests.
//! `keeps_order_since` tells that, and the lock then has to refuse late copies by itself.

pub(crate) mod abandoned;
pub(crate) mod batch;
pub(crate) mod cleanup;
pub(crate) mod connect;
pub(crate) mod connection;
pub(crate) mod format_version;
pub(crate) mod mailbox;
pub(crate) mod pool;
pub(crate) mod pubsub;
pub(crate) mod reservations;
pub(crate) mod server_run;

use std::{
    fmt, io,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::try_join_all;
use lock_core::{
    Error, ErrorKind, Result,
    backend::{BootInstant, PerRuntime, SharedAttempt},
};
use parking_lot::Mutex;
use redis::{FromRedisValue, RedisError, RedisResult};
use tokio::{runtime::Handle, time};

use crate::{
    client::{
        batch::{BatchScripts, ScriptBatch},
        connect::{Dialer, Handshake},
        pool::{Connections, Lane, Live},
    },
    config::Target,
    error,
    protocol::scripts::{INSPECT, RENEW, Script, is_unknown_script},
};

/// A connection over which nothing was heard for so long, or for as long as a lease lasts, is at rest: the network may
/// have forgotten the connection.
const REST: Duration = Duration::from_secs(60);

/// A Redis server or cluster, reached over one connection at a time. If the node was created outside the background
/// runtime, a second connection serves the requests from that runtime.
pub struct Node {
    pub(crate) shared: Arc<SharedNode>,
    dialing: PerRuntime<SharedAttempt<Arc<Live>>>,
    background: Handle,
}

#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) script: &'a Script,
    pub(crate) keys: &'a [&'a str],
    pub(crate) arguments: &'a [&'a str],
    /// Whether the request is sent at once. Otherwise it may be collected; see `batches.rs`.
    pub(crate) goes_alone: bool,
}

/// The part of a node that the dialing task needs too.
pub(crate) struct SharedNode {
    pub(crate) dialer: Dialer,
    /// How long a silent connection is kept, because it may still carry an acquire.
    pub(crate) ttl: Duration,
    pub(crate) connections: Mutex<Connections>,
}

impl Node {
    /// Creates a node without connecting. Its connections run in `runtime`, which must not share threads with the
    /// callers. Requests from the caller's runtime use a connection in that runtime.
    #[must_use]
    pub fn new(target: Arc<Target>, request_timeout: Duration, ttl: Duration, runtime: &Handle) -> Self {
        let dialer = Dialer {
            server: target.server(),
            time: target.dialing_time(request_timeout),
            target,
            request_timeout,
            scripts: vec![&RENEW, &INSPECT],
            handshake: None,
            channel: None,
            may_publish: AtomicBool::new(true),
            format: None,
            batch: None,
            takes_many: AtomicBool::new(true),
            is_inspect_only: false,
        };
        let shared = SharedNode { dialer, ttl, connections: Mutex::default() };
        let dialing: PerRuntime<SharedAttempt<Arc<Live>>> =
            PerRuntime::new(runtime).map(|runtime| SharedAttempt::new(runtime.clone()));
        Self { shared: Arc::new(shared), dialing, background: runtime.clone() }
    }

    fn change(mut self, change: impl FnOnce(&mut Dialer)) -> Self {
        change(
            &mut Arc::get_mut(&mut self.shared).expect("it is shared with nobody before it is used").dialer,
        );
        self
    }

    /// Loads this script into the server too, over each new connection.
    #[must_use]
    pub fn with_script(self, script: &'static LazyLock<Script>) -> Self {
        self.change(|dialer| dialer.scripts.push(script))
    }

    /// Batches the acquires and releases of concurrent callers.
    #[must_use]
    pub fn with_batches(self, together: BatchScripts) -> Self {
        self.change(|dialer| dialer.batch = Some(Arc::new(ScriptBatch::new(together))))
    }

    /// Runs this handshake on each new connection.
    #[must_use]
    pub fn with_handshake(self, handshake: impl Handshake + 'static) -> Self {
        self.change(|dialer| dialer.handshake = Some(Box::new(handshake)))
    }

    /// Logs a warning for each new connection if the user isn't allowed to publish on `channel`.
    #[must_use]
    pub fn with_channel(self, channel: String) -> Self {
        self.change(|dialer| dialer.channel = Some(channel))
    }

    /// Checks on each new connection that the server doesn't store its locks in a newer format. The key `name` holds
    /// the format version.
    #[must_use]
    pub fn with_format(self, name: String) -> Self {
        self.change(|dialer| dialer.format = Some(name))
    }

    /// Sets whether the node is only used to list and break locks. Connecting then writes nothing, accepts any
    /// `maxmemory-policy`, and skips the [handshake](Self::with_handshake).
    #[must_use]
    pub fn with_inspect_only(self, is_inspect_only: bool) -> Self {
        self.change(|dialer| dialer.is_inspect_only = is_inspect_only)
    }

    /// Sets the timeout for connecting, which needs several round trips. The default is the request timeout, or longer
    /// if unresponsive servers may have to be skipped.
    #[must_use]
    pub fn with_connect_timeout(self, time: Duration) -> Self {
        self.change(|dialer| dialer.time = time)
    }

    /// Returns the server's host and port, without credentials.
    #[must_use]
    pub fn server(&self) -> &str {
        &self.shared.dialer.server
    }

    /// Returns how many leases a single request renews.
    ///
    /// The server does nothing else during such a request, which takes about a tenth of a millisecond.
    #[must_use]
    pub fn max_renewals_per_request(&self) -> usize {
        if self.has_all_keys() { 32 } else { 1 }
    }

    /// Returns whether one script can use the keys of different locks, which it can't on Redis Cluster. This is known
    /// once the node has connected.
    #[must_use]
    pub fn has_all_keys(&self) -> bool {
        self.shared.dialer.takes_many.load(Ordering::Relaxed)
    }

    /// Returns whether the user is allowed to notify waiters. If not, other clients with the same credentials can't
    /// notify this process either.
    #[must_use]
    pub fn may_publish(&self) -> bool {
        self.shared.dialer.may_publish.load(Ordering::Relaxed)
    }

    /// Returns whether every connection that [`connect`](Self::connect) would open is there.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        let connections = self.shared.connections.lock();
        connections.wanted(self.lane()).all(|lane| connections.live(lane).is_some())
    }

    /// Returns whether all unanswered requests since `since` used the same connection, and
    /// [`run_everywhere`](Self::run_everywhere) uses it too. The server then executes each of them once, in order.
    #[must_use]
    pub fn keeps_order_since(&self, since: BootInstant) -> bool {
        let connections = self.shared.connections.lock();
        connections.keep_order_since(since, connections.lane_behind(since, self.lane()))
    }

    /// Returns whether an ordinary request from this runtime is executed after all unanswered requests since `since`.
    #[must_use]
    pub fn comes_after(&self, since: BootInstant) -> bool {
        let (connections, here) = (self.shared.connections.lock(), self.lane());
        connections.lane_behind(since, here) == here && connections.keep_order_since(since, here)
    }

    pub(crate) fn lane(&self) -> Lane {
        if self.dialing.caller_if_current().is_some() { Lane::Near } else { Lane::Background }
    }

    /// Applies a timeout that uses the background runtime's clock. That clock keeps running after the caller's runtime
    /// has shut down, so another task can finish the request.
    pub fn timeout<F: Future>(&self, limit: Duration, request: F) -> time::Timeout<F> {
        let _entered = self.background.enter();
        time::timeout(limit, request)
    }

    /// Returns the live connection, or a new one that a task dials. Each lane dials one connection at a time.
    async fn live(&self, lane: Lane) -> Result<Arc<Live>> {
        let present = self.shared.connections.lock().live(lane).cloned();
        match present {
            Some(live) => Ok(live),
            // Boxed like everything rare, which would otherwise be part of every request's future.
            None => Box::pin(self.dial(lane)).await,
        }
    }

    async fn dial(&self, lane: Lane) -> Result<Arc<Live>> {
        let present = |lane| self.shared.connections.lock().live(lane).cloned();
        let dialing: &SharedAttempt<Arc<Live>> =
            self.dialing.caller().filter(|_| lane == Lane::Near).unwrap_or(self.dialing.background());
        let dial = || {
            let shared = Arc::clone(&self.shared);
            dialing.run(|| present(lane), || async move { shared.dial(lane).await })
        };
        // If the server takes no further client, or a new connection gets no answer, the caller's serves, so that
        // no held lock is lost.
        let patience = self.shared.dialer.request_timeout / 3;
        let dialed = match self.timeout(patience, dial()).await {
            Ok(dialed) => dialed,
            Err(_) => match present(Lane::Near) {
                Some(near) => return Ok(near),
                None => dial().await,
            },
        };
        dialed.or_else(|error| present(Lane::Near).ok_or(error))
    }

    /// Returns whether the node is one server, and not a cluster of several.
    #[must_use]
    pub fn is_one_server(&self) -> bool {
        self.shared.dialer.target.is_one_server()
    }

    /// Connects, and checks that the server is safe for locks. This opens the connection for the current runtime, and
    /// reopens every connection that was used before.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable or not safe for locks.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn connect(&self) -> Result<()> {
        let wanted: Vec<_> = self.shared.connections.lock().wanted(self.lane()).collect();
        try_join_all(wanted.into_iter().map(|lane| self.live(lane))).await.map(drop)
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
        self.run_over(self.lane(), Request { script, keys, arguments, goes_alone: false }).await
    }

    pub(crate) async fn run_over<T: FromRedisValue>(
        &self,
        lane: Lane,
        request: Request<'_>,
    ) -> Result<Response<T>> {
        let live = self.live(lane).await?;
        let sent = BootInstant::now();
        if sent.as_nanos() - live.heard.load(Ordering::Relaxed).min(sent.as_nanos()) >= self.shared.rest() {
            return Box::pin(self.run_after_rest(lane, &live, sent, request)).await;
        }
        match self.watched(&live, sent, request).await {
            Ok(value) => Ok(Response { value, repeated: false }),
            Err(error) => Box::pin(self.run_again(lane, &live, error, request)).await,
        }
    }

    /// Runs a script over a connection that was at rest. Without an answer in a third of the request timeout, runs the
    /// script once more over a new connection.
    async fn run_after_rest<T: FromRedisValue>(
        &self,
        lane: Lane,
        live: &Live,
        sent: BootInstant,
        request: Request<'_>,
    ) -> Result<Response<T>> {
        let patience = self.shared.dialer.request_timeout / 3;
        let answer = self.timeout(patience, self.watched(live, sent, request)).await;
        let error = match answer {
            Ok(Ok(value)) => return Ok(Response { value, repeated: false }),
            Ok(Err(error)) => error,
            Err(_) => {
                // The connection counts as broken: no answer is expected over it any more, and the request may be
                // executed late.
                self.shared.connections.lock().give_up(live.number);
                io::Error::from(io::ErrorKind::ConnectionAborted).into()
            }
        };
        self.run_again(lane, live, error, request).await
    }

    /// Runs a script once more if the failure shows that the first connection was broken.
    async fn run_again<T: FromRedisValue>(
        &self,
        lane: Lane,
        first: &Live,
        error: RedisError,
        request: Request<'_>,
    ) -> Result<Response<T>> {
        if !(error.is_io_error() || is_unknown_script(&error)) || error.is_timeout() {
            let repeated = first.connection.repeats_requests();
            let meaning = if repeated { error::of_repeated_request } else { error::of_request };
            return Err(meaning(error, self.server()));
        }
        tracing::debug!(%error, server = self.server(), "the connection was interrupted; retrying");
        let may_have_run = !is_unknown_script(&error) || first.connection.repeats_requests();
        // The first request may have been executed, so a failure from here on must not claim to be without effect.
        let broken = |cause: Error| {
            Error::new(
                ErrorKind::Unavailable,
                "the connection to Redis was interrupted and the retry failed; the request may have taken \
                 effect",
            )
            .with_server(self.server())
            .with_source(cause)
        };
        let second = self.live(lane).await.map_err(broken)?;
        let value = self.watched(&second, BootInstant::now(), request).await;
        let value = value.map_err(|error| broken(error::of_request(error, self.server())))?;
        Ok(Response { value, repeated: may_have_run })
    }

    /// Sends a request, and judges the connection by the outcome. A broken connection is dropped. A connection that is
    /// silent until the caller gives up is retired.
    async fn watched<T: FromRedisValue>(
        &self,
        live: &Live,
        sent: BootInstant,
        request: Request<'_>,
    ) -> RedisResult<T> {
        let Request { script, keys, arguments, goes_alone } = request;
        let mut in_flight = InFlightGuard { shared: &self.shared, live, sent, answered: false };
        let result = live.connection.run_collected(script, keys, arguments, !goes_alone).await;
        in_flight.answered = true;
        live.heard.fetch_max(BootInstant::now().as_nanos(), Ordering::Relaxed);
        if let Err(error) = &result {
            if error.is_timeout() {
                self.shared.connections.lock().retire(live.number, self.shared.ttl);
            } else if must_reconnect(error) {
                self.shared.connections.lock().give_up(live.number);
            }
        }
        result
    }
}

impl SharedNode {
    /// Returns after how many nanoseconds without a word a connection is at rest.
    fn rest(&self) -> u64 {
        u64::try_from(self.ttl.min(REST).as_nanos()).expect("it is at most a minute")
    }

    async fn dial(&self, lane: Lane) -> Result<Arc<Live>> {
        let connection = self.dialer.dial_in_time().await?;
        let (live, left) = self.connections.lock().add(lane, connection);
        if let Some(left) = left {
            self.dialer.target.was_left(left);
        }
        Ok(live)
    }
}

/// The result of a script, and whether it was retried.
#[derive(Debug)]
pub struct Response<T> {
    /// What the script returned.
    pub value: T,
    /// Whether the script was sent more than once, so that an unanswered attempt may have been executed too.
    pub repeated: bool,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("server", &self.server()).finish_non_exhaustive()
    }
}

/// A request under way. If the caller gives up late, and nothing was heard over the connection for long, the connection
/// is suspected to be dead and retired, because a half-open connection never breaks by itself. A connection that is
/// only slow stays live: dialing, and undoing over both connections, would slow the server down further.
struct InFlightGuard<'a> {
    shared: &'a SharedNode,
    live: &'a Live,
    sent: BootInstant,
    answered: bool,
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        if self.answered {
            return;
        }
        let Self { shared, live, sent, .. } = *self;
        live.unanswered.record();
        // The nodes of a cluster fall silent one by one, and a new connection finds the node that took over. But no
        // connection is made for each request that a silent node leaves without an answer.
        let speaks_as_one = !live.connection.repeats_requests() || sent.since(live.dialed_at) < shared.ttl;
        let heard = if speaks_as_one { live.heard.load(Ordering::Relaxed) } else { 0 };
        let last = sent.as_nanos().max(heard);
        let silent = Duration::from_nanos(BootInstant::now().as_nanos().saturating_sub(last));
        // Half of the request timeout is enough for a suspicion, since dialing may have taken part of the caller's
        // time.
        if silent >= shared.dialer.request_timeout / 2 {
            shared.connections.lock().retire(live.number, shared.ttl);
        }
    }
}

/// Returns whether the connection is of no use any more. A server that has become a replica is left too, so that the
/// client asks for the primary again.
fn must_reconnect(error: &RedisError) -> bool {
    error.is_unrecoverable_error()
        || is_unknown_script(error)
        || error.kind() == redis::ErrorKind::Server(redis::ServerErrorKind::ReadOnly)
}
