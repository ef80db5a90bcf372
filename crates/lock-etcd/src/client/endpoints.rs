//! One client for one endpoint at a time. When the endpoint fails, the client of the next endpoint takes over.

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
        auth::{Login, WithToken},
        cluster_id::Identity,
        version,
    },
    config::Target,
    error::{Failure, Fate},
};

const LONGEST_RETRY_DELAY: Duration = Duration::from_millis(100);

/// After how long without an answer a server is pinged. So a waiter hears of a dead server, however seldom the session
/// is renewed. etcd wants five seconds between the pings of a client to which it sends nothing else, and hangs up at
/// the third ping that comes sooner.
const PING_INTERVAL: Duration = Duration::from_secs(6);

/// How often a request is sent whose login is refused.
const MOST_LOGINS: usize = 3;

/// After how long the network is asked whether an idle connection still stands, since etcd's pings do not go over idle
/// connections. Firewalls forget connections after some minutes.
const TCP_KEEPALIVE: Duration = Duration::from_secs(60);

/// The endpoints of the cluster. One library client for all endpoints would go on choosing dead endpoints, because its
/// balancer does.
pub(crate) struct Servers {
    endpoints: Vec<Arc<str>>,
    options: ConnectOptions,
    pub(crate) login: Option<Arc<Login>>,
    pub(crate) request_timeout: Duration,
    /// Counts the endpoints that were given up. The present endpoint follows from the count.
    visit: watch::Sender<u64>,
    server: Mutex<Option<Arc<Server>>>,
    dialing: SharedAttempt<Result<Arc<Server>, Failure>>,
    pub(crate) identity: Arc<Identity>,
}

/// The clients of an endpoint. To clone a client costs some allocations.
pub(crate) struct Server {
    pub(crate) name: Arc<str>,
    pub(crate) kv: KvClient,
    pub(crate) lease: LeaseClient,
    pub(crate) watch: WatchClient,
    visit: u64,
}

/// An answer of a server, with a header that names the server's cluster.
pub(crate) trait Headed {
    fn header(&self) -> Option<&ResponseHeader>;
}

macro_rules! answers {
    ($($answer:ident),*) => {$(
        impl Headed for etcd_client::$answer {
            fn header(&self) -> Option<&ResponseHeader> {
                self.header()
            }
        }
    )*};
}

answers!(
    DeleteResponse,
    GetResponse,
    LeaseGrantResponse,
    LeaseKeepAliveResponse,
    LeaseRevokeResponse,
    LeaseTimeToLiveResponse,
    TxnResponse
);

pub(crate) struct Reply<T> {
    pub(crate) result: Result<T, Failure>,
    /// Whether a server that did not answer may still execute the request.
    pub(crate) effect: Effect,
    server: Arc<str>,
}

impl<T> Reply<T> {
    pub(crate) fn no_response(limit: Duration, server: Arc<str>) -> Self {
        Self { result: Err(Failure::NoAnswer(limit)), effect: Effect::Possible, server }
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

impl Servers {
    pub(crate) fn new(
        target: Target,
        login: Option<Arc<Login>>,
        identity: Arc<Identity>,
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
        let dialing = SharedAttempt::new(runtime.clone());
        let (visit, server) = Default::default();
        Self { endpoints, options, login, request_timeout, visit, server, dialing, identity }
    }

    /// Returns the pause between the first attempts after a failure.
    pub(crate) fn retry_delay(&self) -> Duration {
        (self.request_timeout / 8).min(LONGEST_RETRY_DELAY)
    }

    /// Returns the pause between attempts that fail again and again.
    pub(crate) fn longest_delay(&self) -> Duration {
        self.request_timeout.max(Duration::from_secs(1))
    }

    pub(crate) async fn left(&self, server: &Server) {
        let mut visits = self.visit.subscribe();
        // The wait cannot fail, because `self` has the sender.
        let _ = visits.wait_for(|present| *present != server.visit).await;
    }

    pub(crate) fn count(&self) -> usize {
        self.endpoints.len()
    }

    pub(crate) fn present_name(&self) -> Arc<str> {
        Arc::clone(self.endpoint(*self.visit.borrow()))
    }

    fn endpoint(&self, visit: u64) -> &Arc<str> {
        let count = u64::try_from(self.endpoints.len()).expect("a few");
        &self.endpoints[usize::try_from(visit % count).expect("less than the count")]
    }

    /// Returns the present server, and connects first if there is none. If that fails, gives up the endpoint.
    pub(crate) async fn current(self: &Arc<Self>) -> Result<Arc<Server>, Failure> {
        let servers = Arc::clone(self);
        let present = || self.server.lock().clone().map(Ok);
        self.dialing
            .run(present, || async move { Ok(servers.dial().await) })
            .await
            .unwrap_or_else(|ended| Err(Failure::Own(ended)))
    }

    async fn dial(&self) -> Result<Arc<Server>, Failure> {
        let visit = *self.visit.borrow();
        let name = Arc::clone(self.endpoint(visit));
        let dialing = self.connect(&name);
        let client = match dialing.await {
            Ok(client) => client,
            Err(failure) => {
                self.leave(visit);
                return Err(failure);
            }
        };
        // The default limit of 4 MiB is too low for a page of long keys, or for a lock with very many readers.
        let kv: KvClient = client.kv_client().max_decoding_message_size(usize::MAX);
        let (lease, watch) = (client.lease_client(), client.watch_client());
        let server = Arc::new(Server { name, kv, lease, watch, visit });
        let mut present = self.server.lock();
        // A server that was given up meanwhile must not become the present server: nobody could give it up again.
        if *self.visit.borrow() == visit {
            *present = Some(Arc::clone(&server));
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
                Err(failure) if failure.fate() == Fate::Refused => {}
                status => {
                    let status = status?;
                    if !self.identity.is_inspect_only {
                        version::check(status.version())?;
                        version::warn_if_unsafe(status.version(), name, &self.identity.version_warning);
                    }
                    self.identity.check_number(status.header())?;
                }
            }
            self.identity.recognise(&client, async |id| self.is_elsewhere(&id, name).await).await
        };
        match self.logged_in(name, check).await {
            // A user without the right to look is granted nothing, and the client checks every answer all the same.
            Err(failure) if failure.fate() == Fate::Refused => Ok(client),
            checked => checked.map(|()| client),
        }
    }

    /// Makes the client of an endpoint, and logs in if there is a user and no token yet.
    async fn client(&self, name: &str) -> Result<Client, Failure> {
        let options = Some(self.options.clone());
        match &self.login {
            Some(login) => {
                login.token(None, name, &self.options).await?;
                let channel = WithToken(Arc::clone(login));
                Ok(Client::connect_with_balanced_channel([name], options, channel).await?)
            }
            None => self.limited(Client::connect([name], options)).await,
        }
    }

    /// Logs in if there is a user and no token yet. Fails only if the servers refuse the user.
    pub(crate) async fn log_in(&self) -> Result<()> {
        let Some(login) = &self.login else { return Ok(()) };
        let name = self.present_name();
        match login.token(None, &name, &self.options).await {
            Err(failure) if failure.fate() == Fate::Refused => Err(failure.into_error(&name, Effect::None)),
            _ => Ok(()),
        }
    }

    /// Uses the token of the login at all members if that is due at the instant `now`. Nobody need wait for the end: a
    /// member that does not answer must not delay a renewal.
    pub(crate) fn use_login(self: &Arc<Self>, now: BootInstant) -> Option<JoinHandle<()>> {
        self.login.as_ref().filter(|login| login.is_due(now))?;
        let servers = Arc::clone(self);
        Some(tokio::spawn(async move {
            let uses = servers.endpoints.iter().map(async |name| {
                let client = servers.client(name).await?;
                // One member answers this alone. One that has forgotten the token gets a new login now, while no lock
                // depends on it.
                servers.logged_in(name, || servers.identity.read(&client, true)).await
            });
            for used in join_all(uses).await {
                if let Err(failure) = used {
                    tracing::debug!(?failure, "cannot refresh the authentication token on a member");
                }
            }
        }))
    }

    /// Returns whether an endpoint other than `but` leads to the cluster `id`.
    async fn is_elsewhere(&self, id: &str, but: &str) -> Result<bool, Failure> {
        let others = self.endpoints.iter().filter(|name| ***name != *but).map(async |name| {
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

    /// Connects to all endpoints at once, and fails if they belong to different clusters. Endpoints that do not answer
    /// within `limit` are checked at their first use.
    pub(crate) async fn check_all(&self, limit: Duration) -> Result<()> {
        let connect = async |name: Arc<str>| (self.connect(&name).await, name);
        let mut connecting: FuturesUnordered<_> = self.endpoints.iter().cloned().map(connect).collect();
        let unsafe_one = async {
            while let Some((connected, name)) = connecting.next().await {
                match connected {
                    Err(failure) if failure.is_unsafe() => {
                        return Err(failure.into_error(&name, Effect::None).without_effect());
                    }
                    _ => {}
                }
            }
            Ok(())
        };
        time::timeout(limit, unsafe_one).await.unwrap_or(Ok(()))
    }

    /// Gives up `server`, unless that was done before. All streams and requests then use the next endpoint.
    pub(crate) fn give_up(&self, server: &Server) {
        self.leave(server.visit);
    }

    fn leave(&self, visit: u64) {
        let mut server = self.server.lock();
        let left = self.visit.send_if_modified(|present| {
            let left = *present == visit;
            *present += u64::from(left);
            left
        });
        if left {
            *server = None;
        }
    }

    /// Bounds a request so that time is left for another endpoint within the request timeout.
    async fn limited<T, E: Into<Failure>>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Failure> {
        let limit = self.request_timeout.mul_f64(0.6);
        let deadline = Instant::now() + limit;
        let (mut request, mut end) = (pin!(request), pin!(time::sleep_until(deadline)));
        let mut clock = Handle::current().id();
        let limited = future::poll_fn(|context| {
            // When a caller gives up, another runtime hears the rest of the request. That of the caller may have ended,
            // and its clock with it.
            if let Ok(here) = Handle::try_current()
                && here.id() != clock
            {
                clock = here.id();
                end.set(time::sleep_until(deadline));
            }
            if let Poll::Ready(result) = request.as_mut().poll(context) {
                return Poll::Ready(result.map_err(Into::into));
            }
            end.as_mut().poll(context).map(|()| Err(Failure::NoAnswer(limit)))
        });
        limited.await
    }

    /// Sends a request to the endpoint `name`, within the [limit](Self::limited). If the server refuses the login, logs
    /// in anew and sends the request again. The limit is not that of the login, which takes a busy server long.
    pub(crate) async fn logged_in<T, E, F>(&self, name: &str, request: impl Fn() -> F) -> Result<T, Failure>
    where
        E: Into<Failure>,
        F: Future<Output = Result<T, E>>,
    {
        // Boxed, since the library's future takes kilobytes, which each request in a batch would carry along too.
        let request = || Box::pin(request());
        let Some(login) = &self.login else { return self.limited(request()).await };
        let (mut refused, mut tries) = (None, MOST_LOGINS);
        loop {
            tries -= 1;
            let token = login.token(refused.as_ref(), name, &self.options).await?;
            match self.limited(request()).await {
                Err(failure) if tries > 0 && failure.is_old_login() => refused = Some(token),
                result => return result,
            }
        }
    }

    /// Sends a request that may be executed twice, to one endpoint after another until an endpoint answers.
    pub(crate) async fn ask<T, F>(self: &Arc<Self>, request: impl Fn(Arc<Server>) -> F) -> Reply<T>
    where
        T: Headed,
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        self.ask_until(request, |_| Ok(())).await
    }

    /// Sends a transaction that may be executed twice. It is made anew for each endpoint.
    pub(crate) async fn transact(self: &Arc<Self>, transaction: impl Fn() -> Txn) -> Reply<TxnResponse> {
        self.ask(|server| {
            let transaction = transaction();
            async move { server.kv.clone().txn(transaction).await }
        })
        .await
    }

    /// Sends such a request until an answer passes the `check`.
    pub(crate) async fn ask_until<T, F>(
        self: &Arc<Self>,
        request: impl Fn(Arc<Server>) -> F,
        check: impl Fn(&T) -> Result<(), Failure>,
    ) -> Reply<T>
    where
        T: Headed,
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let mut effect = Effect::None;
        let mut tries = self.endpoints.len().max(2);
        loop {
            tries -= 1;
            let name = self.present_name();
            let (result, name) = match self.current().await {
                Ok(server) => {
                    let result = self.logged_in(&server.name, || request(Arc::clone(&server))).await;
                    // The answer has woken the task that drives the connection. It waits on this thread, where no other
                    // thread takes it, and the caller may compute from now on.
                    task::yield_now().await;
                    let result = result.and_then(|answer| {
                        self.identity.check_number(answer.header())?;
                        check(&answer).map(|()| answer)
                    });
                    if let Err(failure) = &result {
                        if failure.fate() != Fate::Refused {
                            self.give_up(&server);
                        }
                        if failure.fate() == Fate::Unknown {
                            effect = Effect::Possible;
                        }
                    }
                    (result, Arc::clone(&server.name))
                }
                // A login has no effect on any lock.
                Err(failure) => (Err(failure), name),
            };
            match result {
                Err(failure) if tries > 0 && failure.fate() != Fate::Refused => {
                    tracing::debug!(server = &*name, ?failure, "retrying the request on the next endpoint");
                }
                result => return Reply { result, effect, server: name },
            }
        }
    }
}
