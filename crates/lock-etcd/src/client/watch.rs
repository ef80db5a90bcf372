//! Multiplexes all watches of a session over one stream.
//!
//! No watch specifies a start revision, because etcd would treat it as unsynced, and serves such watches only every 100
//! ms. Instead, the client reads the key after its watch has been created, or recreated on a new stream.
//!
//! A watch can still become unsynced if a write is committed just as it is created. A waiter near the front of the
//! queue therefore watches its key twice, because it is unlikely that both watches are slow.

use std::{
    collections::{HashMap, VecDeque},
    future, iter, mem,
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use etcd_client::{
    Event, EventType, WatchFilterType, WatchOptions, WatchRequestSender, WatchResponse, WatchResponseStream,
};
use futures_util::FutureExt;
use lock_core::{Error, ErrorKind, Result, backend::Effect};
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
    time::{self, Instant},
};

use crate::{
    client::{
        endpoints::{Endpoints, Server},
        progress::{Awaited, Check, Progress},
    },
    error::{ErrorClass, Failure, NO_TOKEN},
    protocol::txn,
};

/// The maximum number of keys in one read. A transaction is limited to 128 operations.
const MAX_KEYS_PER_READ: usize = 100;

/// How many queued commands are handled together with the first one.
const MAX_COMMANDS: usize = MAX_KEYS_PER_READ - 1;

/// Cancellations are sent in batches: at this count, after [`MAX_CANCEL_DELAY`], or together with the next new watch.
const MAX_PENDING_CANCELS: usize = 64;
const MAX_CANCEL_DELAY: Duration = Duration::from_millis(50);

/// A session's handle to the task that serves its watches.
pub(crate) struct Watches {
    commands: mpsc::UnboundedSender<Command>,
    last_id: AtomicI64,
    awaited: Awaited,
}

enum Command {
    Create(i64, Watched),
    Cancel(i64, bool),
}

/// A key to watch. `gone` receives the revision at which the key was found to be gone, or the error that prevents
/// watching it.
struct Watched {
    key: String,
    /// A key that was created at this revision or later is a different entry with the same name. A deletion before this
    /// revision belongs to an earlier entry.
    before: i64,
    /// For a lock that this session holds, the lease that the entry must have. With any other lease, it counts as gone.
    lease: Option<i64>,
    twice: bool,
    gone: oneshot::Sender<Result<i64>>,
}

/// Returns the IDs of the server's watches for one key: the even `id`, and with `twice` also the next one.
fn watch_ids(id: i64, twice: bool) -> RangeInclusive<i64> {
    id..=id + i64::from(twice)
}

/// A watch on one key. Dropping it cancels the watch.
pub(crate) struct Watch<'a> {
    gone: oneshot::Receiver<Result<i64>>,
    watches: &'a Watches,
    id: i64,
    twice: bool,
}

impl Watches {
    /// Spawns the task, which runs until this handle is dropped.
    pub(crate) fn spawn(endpoints: Arc<Endpoints>, runtime: &Handle) -> Self {
        let (sender, commands) = mpsc::unbounded_channel();
        let awaited = Awaited::default();
        runtime.spawn(serve(commands, Progress::new(awaited.clone()), endpoints));
        Self { commands: sender, last_id: AtomicI64::new(0), awaited }
    }

    /// Starts to check that the stream has reached `revision`.
    pub(super) fn check(&self, revision: i64) -> Check {
        Check::start(&self.awaited, revision)
    }

    /// Watches `key`, which was created before the revision `before`. Set `twice` if the caller must be notified of the
    /// deletion without delay.
    pub(crate) fn watch(&self, key: &str, before: i64, twice: bool) -> Watch<'_> {
        self.start(key, before, None, twice)
    }

    /// Watches the entry of a lock that this session holds, whose create revision is `created`. The entry also counts
    /// as gone once it is attached to another lease.
    pub(crate) fn watch_held(&self, key: &str, created: i64, lease: i64) -> Watch<'_> {
        self.start(key, created + 1, Some(lease), false)
    }

    fn start(&self, key: &str, before: i64, lease: Option<i64>, twice: bool) -> Watch<'_> {
        let (sender, gone) = oneshot::channel();
        let id = self.last_id.fetch_add(2, Ordering::Relaxed) + 2;
        self.submit(Command::Create(id, Watched { key: key.to_owned(), before, lease, twice, gone: sender }));
        Watch { gone, watches: self, id, twice }
    }

    fn submit(&self, command: Command) {
        // This only fails after the runtime has shut down, when watches are no longer needed.
        let _ = self.commands.send(command);
    }
}

impl Watched {
    /// Returns the requests that create the watches for this key, starting at `id`.
    fn requests(&self, id: i64) -> impl Iterator<Item = WatchRequest> {
        // A write to an entry may be an eviction, which only the holder needs to see.
        let filters = if self.lease.is_some() { vec![] } else { vec![WatchFilterType::NoPut] };
        let options = move |id| WatchOptions::new().with_watch_id(id).with_filters(filters.clone());
        let key = self.key.clone();
        watch_ids(id, self.twice).map(move |id| WatchRequest::Create(id, key.clone(), options(id)))
    }
}

impl Watch<'_> {
    /// Waits until the key is gone, and returns the revision at which that was observed. Fails if the user isn't
    /// allowed to watch the key.
    pub(crate) async fn gone(mut self) -> Result<i64> {
        match (&mut self.gone).await {
            Ok(gone) => gone,
            Err(_) => future::pending().await,
        }
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        self.watches.submit(Command::Cancel(self.id, self.twice));
    }
}

/// Serves the watches until the session is dropped, and reopens the stream whenever it fails.
async fn serve(commands: mpsc::UnboundedReceiver<Command>, progress: Progress, endpoints: Arc<Endpoints>) {
    let (watched, unconfirmed, unchecked, denied, pending_cancels) = Default::default();
    let mut stream = Stream { commands, progress, watched, unconfirmed, unchecked, denied, pending_cancels };
    let mut delay = endpoints.retry_delay();
    let mut unsafe_endpoints = 0;
    // The first watch opens the stream.
    while stream.wait_for_watches().await {
        let started = Instant::now();
        let name = endpoints.current_name();
        // If no new connection can be opened, the last one may still renew the session.
        let last = |failure: Failure| endpoints.last_server().filter(|_| !failure.is_unsafe()).ok_or(failure);
        let failure = match endpoints.current().await.or_else(last) {
            Ok(server) => match stream.serve_at(&server, &endpoints).await {
                Ok(SessionGone) => return,
                Err(failure) => {
                    if failure.class() != ErrorClass::Rejected {
                        endpoints.fail_over(&server);
                    }
                    failure
                }
            },
            Err(failure) => failure,
        };
        // Another endpoint may be usable. If none is, fail the waiters so that they don't wait forever.
        unsafe_endpoints = if failure.is_unsafe() { unsafe_endpoints + 1 } else { 0 };
        if unsafe_endpoints >= endpoints.count() {
            stream.fail_all(&failure.clone().into_error(&name, Effect::None));
        }
        // Back off, because a denied watch will be denied again. The permission may be restored, but not within
        // milliseconds.
        let elapsed = started.elapsed();
        delay = if elapsed > endpoints.max_retry_delay() { endpoints.retry_delay() } else { delay * 2 };
        delay = delay.min(endpoints.max_retry_delay());
        tracing::debug!(?failure, ?delay, "restoring the watches of a session");
        time::sleep(delay.mul_f64(rand::random_range(0.75..=1.0)).saturating_sub(elapsed)).await;
    }
}

struct SessionGone;

struct Stream {
    commands: mpsc::UnboundedReceiver<Command>,
    progress: Progress,
    watched: HashMap<i64, Watched>,
    /// The watches that the server hasn't confirmed yet. They are in request order, because a rejection has no watch
    /// ID.
    unconfirmed: VecDeque<i64>,
    /// The watches whose keys haven't been read since the watch was created, or since the key was written.
    unchecked: Vec<i64>,
    /// The watches that were denied. If reading their keys is allowed, the stream's auth token has expired.
    denied: Vec<i64>,
    /// The watches that were dropped, but not yet cancelled on the server.
    pending_cancels: Vec<i64>,
}

struct ResponseStream<'a> {
    server: &'a Server,
    endpoints: &'a Endpoints,
    stream: WatchResponseStream,
}

impl Stream {
    /// Waits until there are watches. Returns `false` if the session was dropped.
    async fn wait_for_watches(&mut self) -> bool {
        while self.watched.is_empty() {
            tokio::select! {
                biased;
                command = self.commands.recv() => match command {
                    Some(command) => drop(self.on_command(command)),
                    None => return false,
                },
                () = self.progress.awaited() => self.progress.pass(),
            }
        }
        true
    }

    /// Applies a command, and returns the requests that must be sent immediately.
    fn on_command(&mut self, command: Command) -> Vec<WatchRequest> {
        match command {
            Command::Create(id, watched) => {
                let creates = watched.requests(id).collect();
                self.watched.insert(id, watched);
                creates
            }
            Command::Cancel(id, twice) => {
                self.watched.remove(&id);
                self.pending_cancels.extend(watch_ids(id, twice));
                Vec::new()
            }
        }
    }

    async fn serve_at(
        &mut self,
        server: &Server,
        endpoints: &Arc<Endpoints>,
    ) -> Result<SessionGone, Failure> {
        let timeout = endpoints.request_timeout;
        let mut failed_over = std::pin::pin!(endpoints.failed_over(server));
        self.unchecked.clear();
        self.denied.clear();
        self.pending_cancels.clear();
        self.progress.restart();
        let watches = self.watched.iter().flat_map(|(id, watched)| watched.requests(*id));
        let mut creates: Vec<_> = watches.collect();
        let Some(WatchRequest::Create(id, key, options)) = creates.pop() else {
            unreachable!("a stream is only opened if there is a watch")
        };
        self.unconfirmed = VecDeque::from([id]);
        let open = || {
            let mut client = server.watch.clone();
            let key = key.clone();
            let options = options.clone();
            async move { client.watch(key, Some(options)).await }
        };
        let (mut requests, stream) = endpoints.send_authenticated(&server.name, open).await?.split();
        let mut responses = ResponseStream { server, endpoints, stream };
        for request in creates {
            self.send(request, &mut requests, &mut responses).await?;
        }
        let mut flush_at = Instant::now();
        loop {
            let had_no_cancels = self.pending_cancels.is_empty();
            let mut must_flush = false;
            tokio::select! {
                response = responses.stream.message() => self.drain_responses(response?, &mut responses)?,
                command = self.commands.recv() => {
                    let Some(command) = command else { return Ok(SessionGone) };
                    // Take several commands, so that their keys share the read below.
                    let ready: Vec<_> = iter::from_fn(|| self.commands.try_recv().ok()).take(MAX_COMMANDS).collect();
                    for command in iter::once(command).chain(ready) {
                        for request in self.on_command(command) {
                            self.send(request, &mut requests, &mut responses).await?;
                            must_flush = true;
                        }
                    }
                }
                () = time::sleep_until(flush_at), if !self.pending_cancels.is_empty() => must_flush = true,
                due = self.progress.next_request(endpoints.stream_timeout()) => {
                    self.request_progress(due, &mut requests, &mut responses).await?;
                }
                () = &mut failed_over => return Err(Failure::NoResponse(timeout)),
            }
            if had_no_cancels {
                flush_at = Instant::now() + MAX_CANCEL_DELAY;
            }
            if must_flush || self.pending_cancels.len() >= MAX_PENDING_CANCELS {
                for id in mem::take(&mut self.pending_cancels) {
                    self.send(WatchRequest::Cancel(id), &mut requests, &mut responses).await?;
                }
            }
            while !self.unchecked.is_empty() {
                self.check_keys(&mut requests, &mut responses).await?;
            }
            if mem::take(&mut self.denied).iter().any(|id| self.watched.contains_key(id)) {
                return Err(Failure::token_expired());
            }
        }
    }

    /// Requests a progress notification for a renewal, unless `due` says that the stream has failed.
    async fn request_progress(
        &mut self,
        due: Result<(), Failure>,
        requests: &mut WatchRequestSender,
        responses: &mut ResponseStream<'_>,
    ) -> Result<(), Failure> {
        // etcd sends no notification on a stream without watches.
        if self.watched.is_empty() {
            self.progress.pass();
            return Ok(());
        }
        due?;
        self.send(WatchRequest::Progress, requests, responses).await
    }

    /// Sends a request, and handles responses in the meantime. The server stops reading if its responses aren't read.
    async fn send(
        &mut self,
        request: WatchRequest,
        requests: &mut WatchRequestSender,
        responses: &mut ResponseStream<'_>,
    ) -> Result<(), Failure> {
        if let WatchRequest::Create(id, ..) = request {
            self.unconfirmed.push_back(id);
        }
        let mut send =
            std::pin::pin!(request_with_timeout(responses.endpoints.request_timeout, request.send(requests)));
        loop {
            tokio::select! {
                biased;
                sent = &mut send => return sent,
                response = responses.stream.message() => self.drain_responses(response?, responses)?,
            }
        }
    }

    /// Handles `first` and all other responses that have already arrived, so that their keys can be checked in one
    /// read.
    fn drain_responses(
        &mut self,
        first: Option<WatchResponse>,
        responses: &mut ResponseStream<'_>,
    ) -> Result<(), Failure> {
        let mut next = Some(first);
        while let Some(response) = next {
            self.on_response(&response.ok_or_else(closed)?, responses)?;
            next = responses.stream.message().now_or_never().transpose()?;
        }
        Ok(())
    }

    fn on_response(
        &mut self,
        response: &WatchResponse,
        responses: &ResponseStream<'_>,
    ) -> Result<(), Failure> {
        responses.endpoints.identity.check_header(response.header())?;
        let revision = response.header().map_or(0, |header| header.revision());
        self.progress.record(revision);
        let requested = if response.created() { self.unconfirmed.pop_front() } else { None };
        let watch_id =
            if response.canceled() { requested.unwrap_or(response.watch_id()) } else { response.watch_id() };
        if requested.is_some_and(|requested| requested != watch_id) {
            return Err(Failure::watch_ids_ignored());
        }
        let id = watch_id & !1;
        // Ignore responses for watches that were dropped.
        let Some(watched) = self.watched.get(&id) else { return Ok(()) };
        if response.canceled() {
            if !is_denied(response.cancel_reason()) {
                return Err(etcd_client::Error::WatchError(response.cancel_reason().to_owned()).into());
            }
            self.denied.push(id);
            self.unchecked.push(id);
        } else if response.events().iter().any(|event| is_deletion(event, watched.before)) {
            self.notify(id, Ok(revision));
        } else if response.created() && watch_id == *watch_ids(id, watched.twice).end()
            || response.events().iter().any(|event| event.event_type() == EventType::Put)
        {
            self.unchecked.push(id);
        }
        Ok(())
    }

    fn notify(&mut self, id: i64, gone: Result<i64>) {
        if let Some(watched) = self.watched.remove(&id) {
            // The waiter may just have been cancelled.
            let _ = watched.gone.send(gone);
        }
    }

    fn fail_all(&mut self, error: &Error) {
        for (_, watched) in self.watched.drain() {
            let _ = watched.gone.send(Err(error.clone()));
        }
    }

    /// Reads the keys whose watches may have missed a deletion. A partitioned member misses deletions without reporting
    /// an error. It can't serve this quorum read, which causes a failover.
    async fn check_keys(
        &mut self,
        requests: &mut WatchRequestSender,
        responses: &mut ResponseStream<'_>,
    ) -> Result<(), Failure> {
        let (server, endpoints) = (responses.server, responses.endpoints);
        let mut batch = self.unchecked.split_off(self.unchecked.len().saturating_sub(MAX_KEYS_PER_READ));
        batch.retain(|id| self.watched.contains_key(id));
        let read = txn::read_all(batch.iter().map(|id| &*self.watched[id].key));
        let read = async || server.kv.clone().txn(read.clone()).await;
        let mut read = std::pin::pin!(endpoints.send_authenticated(&server.name, read));
        // A renewal must not have to wait for this read, or for those that follow it after a failover.
        let response = loop {
            tokio::select! {
                biased;
                response = &mut read => break response,
                response = responses.stream.message() => self.drain_responses(response?, responses)?,
                due = self.progress.next_request(endpoints.stream_timeout()) => {
                    self.request_progress(due, requests, responses).await?;
                }
            }
        };
        let response = match response {
            Err(failure) if failure.class() == ErrorClass::Rejected => {
                let error = failure.into_error(&server.name, Effect::None);
                batch.into_iter().for_each(|id| self.notify(id, Err(error.clone())));
                return Ok(());
            }
            response => response?,
        };
        let revision = txn::revision(&response);
        for (id, found) in batch.into_iter().zip(txn::gets(&response)) {
            let Some(watched) = self.watched.get(&id) else { continue };
            let has_lease = watched.lease.is_none_or(|lease| txn::is_attached_to(&found, lease));
            if !has_lease || !txn::is_older(&found, watched.before) {
                self.notify(id, Ok(revision));
            } else if txn::has_no_lease(&found) {
                let message = format!(
                    "the queue entry {:?} has no lease, so it would block the lock forever; if it was copied \
                     from another cluster, delete it; if it is application data, choose another prefix or lock name",
                    watched.key
                );
                self.notify(id, Err(Error::new(ErrorKind::UnsafeConfig, message)));
            }
        }
        Ok(())
    }
}

enum WatchRequest {
    Create(i64, String, WatchOptions),
    Cancel(i64),
    Progress,
}

impl WatchRequest {
    async fn send(self, requests: &mut WatchRequestSender) -> Result<(), etcd_client::Error> {
        match self {
            Self::Create(_, key, options) => requests.watch(key, Some(options)).await,
            Self::Cancel(id) => requests.cancel(id).await,
            Self::Progress => requests.request_progress().await,
        }
    }
}

pub(crate) async fn request_with_timeout<T>(
    timeout: Duration,
    request: impl Future<Output = Result<T, etcd_client::Error>>,
) -> Result<T, Failure> {
    Ok(time::timeout(timeout, request).await.map_err(|_| Failure::NoResponse(timeout))??)
}

fn closed() -> Failure {
    etcd_client::Error::WatchError("the stream was closed".to_owned()).into()
}

/// Returns whether `event` is the deletion of an entry that still existed at the revision `since`. A lagging member
/// also sends older deletions to a new watch, which belong to earlier entries with the same name.
fn is_deletion(event: &Event, since: i64) -> bool {
    event.event_type() == EventType::Delete && event.kv().is_some_and(|kv| kv.mod_revision() >= since)
}

/// Returns whether a watch was rejected because of missing permissions or an expired token. Some versions report the
/// same reason for both.
fn is_denied(reason: &str) -> bool {
    ["permission denied", "invalid auth token", "revision of auth store is old", NO_TOKEN]
        .iter()
        .any(|denied| reason.contains(denied))
}
