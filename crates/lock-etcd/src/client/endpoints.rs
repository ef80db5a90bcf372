//! Connections and failover. The client uses one endpoint at a time, and switches to the next when that one fails.

use std::{
    future::{self, Future},
    pin::pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use etcd_client::{
    Client, ConnectOptions, KvClient, LeaseClient, ResponseHeader, Txn, TxnResponse, WatchClient,
};
use futures_util::{
    StreamExt,
    future::{join_all, try_join_all},
    stream::FuturesUnordered,
};
use lock_core::{
    Error, ErrorKind, Result,
    backend::{BootInstant, Effect, LeaseTiming, SharedAttempt},
};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::watch,
    task::{self, JoinHandle},
    time::{self, Instant},
};

use crate::{
    client::{
        auth::{Authenticator, WithToken},
        cluster_id::ClusterIdentity,
        version,
    },
    config::Target,
    error::{ErrorClass, Failure},
};

const MAX_INITIAL_RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a connection can go without a response before the server is pinged. This lets a waiter detect a dead server
/// even if its session is rarely renewed. While etcd sends nothing else to a client, it requires five seconds between
/// pings, and closes the connection at the third violation.
const PING_INTERVAL: Duration = Duration::from_secs(6);

/// The maximum number of attempts for a request whose auth token is rejected.
const MAX_AUTH_ATTEMPTS: usize = 3;

/// The TCP keepalive time. Firewalls drop idle connections after a few minutes, and gRPC pings aren't sent on them.
const TCP_KEEPALIVE: Duration = Duration::from_secs(60);

/// The endpoints of the cluster. Each gets its own client, because the library's load balancer would continue to pick
/// dead endpoints.
pub(crate) struct Endpoints {
    endpoints: Vec<Arc<str>>,
    options: ConnectOptions,
    pub(crate) auth: Option<Arc<Authenticator>>,
    pub(crate) request_timeout: Duration,
    /// The number of failovers so far, which determines the current endpoint.
    generation: watch::Sender<u64>,
    server: Mutex<Option<Arc<Server>>>,
    connect_attempt: SharedAttempt<Result<Arc<Server>, Failure>>,
    pub(crate) identity: Arc<ClusterIdentity>,
}

/// The clients for one endpoint. Cloning a client costs a few allocations.
pub(crate) struct Server {
    pub(crate) name: Arc<str>,
    pub(crate) kv: KvClient,
    pub(crate) lease: LeaseClient,
    pub(crate) watch: WatchClient,
    generation: u64,
}

/// A response with a header that identifies the server's cluster.
pub(crate) trait HasHeader {
    fn header(&self) -> Option<&ResponseHeader>;
}

macro_rules! impl_has_header {
    ($($response:ident),*) => {$(
        impl HasHeader for etcd_client::$response {
            fn header(&self) -> Option<&ResponseHeader> {
                self.header()
            }
        }
    )*};
}

impl_has_header!(
    DeleteResponse,
    GetResponse,
    LeaseGrantResponse,
    LeaseKeepAliveResponse,
    LeaseRevokeResponse,
    LeaseTimeToLiveResponse,
    TxnResponse
);

/// The outcome of a request, after any retries on other endpoints.
pub(crate) struct Reply<T> {
    pub(crate) result: Result<T, Failure>,
    /// Whether a server that didn't respond may still execute the request.
    pub(crate) effect: Effect,
    server: Arc<str>,
}

impl<T> Reply<T> {
    pub(crate) fn no_response(timeout: Duration, server: Arc<str>) -> Self {
        Self { result: Err(Failure::NoResponse(timeout)), effect: Effect::Possible, server }
    }

    pub(crate) fn with<U>(&self, result: Result<U, Failure>) -> Reply<U> {
        Reply { result, effect: self.effect, server: Arc::clone(&self.server) }
    }

    pub(crate) fn map<U>(self, map: impl FnOnce(T) -> U) -> Reply<U> {
        Reply { result: self.result.map(map), effect: self.effect, server: self.server }
    }

    pub(crate) fn into_result(self) -> Result<T> {
        self.result.map_err(|failure| failure.into_error(&self.server, self.effect))
    }
}

impl Endpoints {
    pub(crate) fn new(
        target: Target,
        auth: Option<Arc<Authenticator>>,
        identity: Arc<ClusterIdentity>,
        timing: &LeaseTiming,
        runtime: &Handle,
    ) -> Self {
        let request_timeout = timing.request_timeout();
        let options = target
            .client
            .with_keep_alive(PING_INTERVAL, request_timeout)
            .with_keep_alive_while_idle(false)
            .with_tcp_keepalive(TCP_KEEPALIVE)
            .with_connect_timeout(request_timeout / 2)
            .with_require_leader(true)
            .with_auto_token_refresh(true);
        let endpoints = target.endpoints.into_iter().map(Arc::from).collect();
        let connect_attempt = SharedAttempt::new(runtime.clone());
        let (generation, server) = Default::default();
        Self { endpoints, options, auth, request_timeout, generation, server, connect_attempt, identity }
    }

    /// Returns the initial delay between retries.
    pub(crate) fn retry_delay(&self) -> Duration {
        (self.request_timeout / 8).min(MAX_INITIAL_RETRY_DELAY)
    }

    /// Returns the delay between retries after repeated failures.
    pub(crate) fn max_retry_delay(&self) -> Duration {
        self.request_timeout.max(Duration::from_secs(1))
    }

    /// Waits until the client has switched away from `server`.
    pub(crate) async fn failed_over(&self, server: &Server) {
        let mut generations = self.generation.subscribe();
        // The wait cannot fail, because `self` has the sender.
        let _ = generations.wait_for(|current| *current != server.generation).await;
    }

    pub(crate) fn count(&self) -> usize {
        self.endpoints.len()
    }

    pub(crate) fn current_name(&self) -> Arc<str> {
        Arc::clone(self.endpoint(*self.generation.borrow()))
    }

    fn endpoint(&self, generation: u64) -> &Arc<str> {
        let count = u64::try_from(self.endpoints.len()).expect("a few");
        &self.endpoints[usize::try_from(generation % count).expect("less than the count")]
    }

    /// Returns the current server, and connects first if necessary. If that fails, switches to the next endpoint.
    pub(crate) async fn current(self: &Arc<Self>) -> Result<Arc<Server>, Failure> {
        let endpoints = Arc::clone(self);
        let current = || self.server.lock().clone().map(Ok);
        self.connect_attempt
            .run(current, || async move { Ok(endpoints.dial().await) })
            .await
            .unwrap_or_else(|error| Err(Failure::Own(error)))
    }

    async fn dial(&self) -> Result<Arc<Server>, Failure> {
        let generation = *self.generation.borrow();
        let name = Arc::clone(self.endpoint(generation));
        let client = match self.connect(&name).await {
            Ok(client) => client,
            Err(failure) => {
                self.advance_generation(generation);
                return Err(failure);
            }
        };
        // The default limit of 4 MiB is too low for a page of long keys, or for a lock with very many readers.
        let kv = client.kv_client().max_decoding_message_size(usize::MAX);
        let lease = client.lease_client();
        let watch = client.watch_client();
        let server = Arc::new(Server { name, kv, lease, watch, generation });
        let mut current = self.server.lock();
        // After a concurrent failover, this server must not become the current one. Its generation is outdated, so
        // `fail_over` could never replace it.
        if *self.generation.borrow() == generation {
            *current = Some(Arc::clone(&server));
        }
        Ok(server)
    }

    /// Connects to an endpoint, and checks that the endpoint serves locks and belongs to the same cluster as the
    /// others.
    async fn connect(&self, name: &str) -> Result<Client, Failure> {
        let client = self.client(name).await?;
        let check = async || {
            match client.clone().status().await.map_err(Failure::from) {
                // Some versions only show their status to root. All are 3.4 or later, but not all have the lease fix.
                Err(failure) if failure.class() == ErrorClass::Rejected => {}
                status => {
                    let status = status?;
                    if !self.identity.is_inspect_only {
                        version::check(status.version())?;
                        version::warn_if_unsafe(status.version(), name, &self.identity.version_warning);
                    }
                    self.identity.check_header(status.header())?;
                }
            }
            self.identity.verify(&client, async |id| self.is_elsewhere(&id, name).await).await
        };
        match self.send_authenticated(name, check).await {
            // A user without read permission can't acquire any lock, and the header of every response is still checked.
            Err(failure) if failure.class() == ErrorClass::Rejected => Ok(client),
            checked => checked.map(|()| client),
        }
    }

    /// Creates the client for an endpoint, and authenticates if there are credentials but no token yet.
    async fn client(&self, name: &str) -> Result<Client, Failure> {
        let options = Some(self.options.clone());
        match &self.auth {
            Some(auth) => {
                auth.token(None, name, &self.options).await?;
                let channel = WithToken(Arc::clone(auth));
                Ok(Client::connect_with_balanced_channel([name], options, channel).await?)
            }
            None => self.with_endpoint_timeout(Client::connect([name], options)).await,
        }
    }

    /// Authenticates if there are credentials but no token yet. Fails only if the servers reject the credentials.
    pub(crate) async fn authenticate(&self) -> Result<()> {
        let Some(auth) = &self.auth else { return Ok(()) };
        let name = self.current_name();
        match auth.token(None, &name, &self.options).await {
            Err(failure) if failure.class() == ErrorClass::Rejected => {
                Err(failure.into_error(&name, Effect::None))
            }
            _ => Ok(()),
        }
    }

    /// Uses the auth token on all members if that is due at `now`. This runs in its own task, because an unresponsive
    /// member must not delay a renewal.
    pub(crate) fn refresh_token_if_due(self: &Arc<Self>, now: BootInstant) -> Option<JoinHandle<()>> {
        self.auth.as_ref().filter(|auth| auth.is_due(now))?;
        let endpoints = Arc::clone(self);
        Some(tokio::spawn(async move {
            let refreshes = endpoints.endpoints.iter().map(async |name| {
                let client = endpoints.client(name).await?;
                // The member serves this read locally. If it has expired the token, the client authenticates again now,
                // while no lock depends on it.
                endpoints.send_authenticated(name, || endpoints.identity.read(&client, true)).await
            });
            for result in join_all(refreshes).await {
                if let Err(failure) = result {
                    tracing::debug!(?failure, "cannot refresh the authentication token on a member");
                }
            }
        }))
    }

    /// Returns whether an endpoint other than `except` belongs to the cluster `id`.
    async fn is_elsewhere(&self, id: &str, except: &str) -> Result<bool, Failure> {
        let others = self.endpoints.iter().filter(|name| ***name != *except).map(async |name| {
            let read = async { self.identity.read(&self.client(name).await?, false).await };
            let read = time::timeout(self.request_timeout / 4, read).await;
            read.ok().and_then(Result::ok).ok_or_else(|| {
                let message = format!(
                    "this endpoint doesn't have the cluster ID, so it has lost its data or belongs to \
                     another cluster; {name} is needed to determine which, but is not responding"
                );
                Failure::Own(Error::new(ErrorKind::Unavailable, message))
            })
        });
        Ok(try_join_all(others).await?.into_iter().any(|other| other.id.as_deref() == Some(id)))
    }

    /// Connects to all endpoints concurrently, and fails if they belong to different clusters. An endpoint that doesn't
    /// respond within `timeout` is checked when it is first used.
    pub(crate) async fn check_all(&self, timeout: Duration) -> Result<()> {
        let connect = async |name: Arc<str>| (self.connect(&name).await, name);
        let mut attempts: FuturesUnordered<_> = self.endpoints.iter().cloned().map(connect).collect();
        let check = async {
            while let Some((connected, name)) = attempts.next().await {
                match connected {
                    Err(failure) if failure.is_unsafe() => {
                        return Err(failure.into_error(&name, Effect::None).without_effect());
                    }
                    _ => {}
                }
            }
            Ok(())
        };
        time::timeout(timeout, check).await.unwrap_or(Ok(()))
    }

    /// Switches all streams and requests to the next endpoint, if `server` is still the current one.
    pub(crate) fn fail_over(&self, server: &Server) {
        self.advance_generation(server.generation);
    }

    fn advance_generation(&self, generation: u64) {
        let mut server = self.server.lock();
        let is_current = self.generation.send_if_modified(|current| {
            let is_current = *current == generation;
            *current += u64::from(is_current);
            is_current
        });
        if is_current {
            *server = None;
        }
    }

    /// Bounds a request so that time is left for another endpoint within the request timeout.
    async fn with_endpoint_timeout<T, E: Into<Failure>>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Failure> {
        let timeout = self.request_timeout.mul_f64(0.6);
        let deadline = Instant::now() + timeout;
        let mut request = pin!(request);
        let mut sleep = pin!(time::sleep_until(deadline));
        let mut timer_runtime = Handle::current().id();
        let response = future::poll_fn(|context| {
            // If the caller is cancelled, the request continues on another runtime. The caller's runtime may have shut
            // down, together with its timers.
            if let Ok(runtime) = Handle::try_current()
                && runtime.id() != timer_runtime
            {
                timer_runtime = runtime.id();
                sleep.set(time::sleep_until(deadline));
            }
            if let Poll::Ready(result) = request.as_mut().poll(context) {
                return Poll::Ready(result.map_err(Into::into));
            }
            sleep.as_mut().poll(context).map(|()| Err(Failure::NoResponse(timeout)))
        });
        response.await
    }

    /// Sends a request to the endpoint `name`, with a [timeout](Self::with_endpoint_timeout). If the server rejects the
    /// token, authenticates again and retries. The timeout doesn't apply to authentication, which is slow on a busy
    /// server.
    pub(crate) async fn send_authenticated<T, E, F>(
        &self,
        name: &str,
        request: impl Fn() -> F,
    ) -> Result<T, Failure>
    where
        E: Into<Failure>,
        F: Future<Output = Result<T, E>>,
    {
        // Boxed because the library's future is several kilobytes large, which batched requests would pay for too.
        let request = || Box::pin(request());
        let Some(auth) = &self.auth else { return self.with_endpoint_timeout(request()).await };
        let mut rejected = None;
        let mut attempts_left = MAX_AUTH_ATTEMPTS;
        loop {
            attempts_left -= 1;
            let token = auth.token(rejected.as_ref(), name, &self.options).await?;
            match self.with_endpoint_timeout(request()).await {
                Err(failure) if attempts_left > 0 && failure.is_token_expired() => rejected = Some(token),
                result => return result,
            }
        }
    }

    /// Sends a request to one endpoint after another until one responds. It must be safe to execute more than once.
    pub(crate) async fn send<T, F>(self: &Arc<Self>, request: impl Fn(Arc<Server>) -> F) -> Reply<T>
    where
        T: HasHeader,
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        self.send_until(request, |_| Ok(())).await
    }

    /// Like [`send`](Self::send), for a transaction. It is rebuilt for each attempt.
    pub(crate) async fn transact(self: &Arc<Self>, transaction: impl Fn() -> Txn) -> Reply<TxnResponse> {
        self.send(|server| {
            let transaction = transaction();
            async move { server.kv.clone().txn(transaction).await }
        })
        .await
    }

    /// Like [`send`](Self::send), but a response counts as a failure unless it passes `check`.
    pub(crate) async fn send_until<T, F>(
        self: &Arc<Self>,
        request: impl Fn(Arc<Server>) -> F,
        check: impl Fn(&T) -> Result<(), Failure>,
    ) -> Reply<T>
    where
        T: HasHeader,
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let mut effect = Effect::None;
        let mut attempts_left = self.endpoints.len().max(2);
        loop {
            attempts_left -= 1;
            let name = self.current_name();
            let (result, name) = match self.current().await {
                Ok(server) => {
                    let result = self.send_authenticated(&server.name, || request(Arc::clone(&server))).await;
                    // The response has woken the task that drives the connection. That task is now in this thread's
                    // LIFO slot, where other threads can't steal it, so let it run before the caller can block the
                    // thread.
                    task::yield_now().await;
                    let result = result.and_then(|response| {
                        self.identity.check_header(response.header())?;
                        check(&response).map(|()| response)
                    });
                    if let Err(failure) = &result {
                        if failure.class() != ErrorClass::Rejected {
                            self.fail_over(&server);
                        }
                        if failure.class() == ErrorClass::Unknown {
                            effect = Effect::Possible;
                        }
                    }
                    (result, Arc::clone(&server.name))
                }
                // Connecting and authenticating have no effect on any lock.
                Err(failure) => (Err(failure), name),
            };
            match result {
                Err(failure) if attempts_left > 0 && failure.class() != ErrorClass::Rejected => {
                    tracing::debug!(server = &*name, ?failure, "retrying the request on the next endpoint");
                }
                result => return Reply { result, effect, server: name },
            }
        }
    }
}
