//! All watches of a session, over one stream.
//!
//! No watch names a start revision, because the server would put such a watch with those that it serves only every 100
//! ms. Instead, the client looks at the key of each watch after the watch was created, for the first time or again
//! after the stream broke.
//!
//! The server may put a watch there all the same, if something is committed just when the watch is created. So a waiter
//! whose turn may be near has its key watched twice: seldom are both watches slow.

use std::{
    collections::{HashMap, VecDeque},
    future, mem,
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
    sync::{mpsc, oneshot},
    time::{self, Instant},
};

use crate::{
    client::endpoints::{Server, Servers},
    error::{Failure, Fate},
    protocol::txn,
};

/// The most keys in a look, since a transaction may have 128 operations.
const MOST_LOOKS: usize = 100;

/// The server is told of ended watches in batches: after so many, after so long, or together with the next new watch.
const MOST_ENDED: usize = 64;
const LONGEST_ENDED: Duration = Duration::from_millis(50);

/// The session's side, which orders keys to be watched.
pub(crate) struct Watches {
    orders: mpsc::UnboundedSender<Order>,
    last_number: AtomicI64,
}

pub(crate) type Orders = mpsc::UnboundedReceiver<Order>;

pub(crate) enum Order {
    Begin(i64, Watched),
    End(i64, bool),
}

/// A key to watch, and the sender for the revision at which the key was seen to be gone, or for the reason why the key
/// cannot be watched.
pub(crate) struct Watched {
    key: String,
    /// A key that was made at this revision or later is another entry with the same name. A deletion before this
    /// revision was that of an earlier entry.
    before: i64,
    /// The lease without which the key counts as gone, if it is the entry of an own hold.
    lease: Option<i64>,
    twice: bool,
    gone: oneshot::Sender<Result<i64>>,
}

/// Returns the numbers by which the server knows the watches of one key: an even number, and with `twice` also the odd
/// number after it.
fn numbers(number: i64, twice: bool) -> RangeInclusive<i64> {
    number..=number + i64::from(twice)
}

/// The watch of a key. The watch ends when this value is dropped.
pub(crate) struct Watch<'a> {
    gone: oneshot::Receiver<Result<i64>>,
    watches: &'a Watches,
    number: i64,
    twice: bool,
}

impl Watches {
    pub(crate) fn new() -> (Self, Orders) {
        let (sender, orders) = mpsc::unbounded_channel();
        (Self { orders: sender, last_number: AtomicI64::new(0) }, orders)
    }

    /// Has `key` watched, which was made before the revision `before`. Set `twice` if the caller must hear of the end
    /// at once.
    pub(crate) fn watch(&self, key: &str, before: i64, twice: bool) -> Watch<'_> {
        self.begin(key, before, None, twice)
    }

    /// Has the entry `key` of an own hold watched, which was made at the revision `created`. The entry also counts as
    /// gone once it is bound to another lease.
    pub(crate) fn watch_held(&self, key: &str, created: i64, lease: i64) -> Watch<'_> {
        self.begin(key, created + 1, Some(lease), false)
    }

    fn begin(&self, key: &str, before: i64, lease: Option<i64>, twice: bool) -> Watch<'_> {
        let (sender, gone) = oneshot::channel();
        let number = self.last_number.fetch_add(2, Ordering::Relaxed) + 2;
        self.order(Order::Begin(number, Watched { key: key.to_owned(), before, lease, twice, gone: sender }));
        Watch { gone, watches: self, number, twice }
    }

    fn order(&self, order: Order) {
        // Once the runtime has ended, nobody takes orders, and nothing is worth watching.
        let _ = self.orders.send(order);
    }
}

impl Watched {
    /// Returns the requests for the watches of this key, of which `number` is the first.
    fn requests(&self, number: i64) -> impl Iterator<Item = WatchRequest> {
        // A write to an entry may be an eviction, which only the holder needs to see.
        let filters = if self.lease.is_some() { vec![] } else { vec![WatchFilterType::NoPut] };
        let options = move |number| WatchOptions::new().with_watch_id(number).with_filters(filters.clone());
        let key = self.key.clone();
        numbers(number, self.twice)
            .map(move |number| WatchRequest::Begin(number, key.clone(), options(number)))
    }
}

impl Watch<'_> {
    /// Waits until the key is gone, and returns the revision at which that was seen. Fails if the key may not be
    /// watched.
    pub(crate) async fn gone(mut self) -> Result<i64> {
        match (&mut self.gone).await {
            Ok(gone) => gone,
            Err(_) => future::pending().await,
        }
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        self.watches.order(Order::End(self.number, self.twice));
    }
}

/// Serves the watches until the session goes, over one stream after another.
pub(crate) async fn serve(orders: Orders, servers: Arc<Servers>) {
    let (watched, asked, unproven, denied, ended) = Default::default();
    let mut stream = Stream { orders, watched, asked, unproven, denied, ended };
    let (mut delay, mut unsafe_ones) = (servers.retry_delay(), 0);
    // The first watch opens the stream.
    while stream.wait_for_watches().await {
        let (begun, name) = (Instant::now(), servers.present_name());
        let failure = match servers.current().await {
            Ok(server) => match stream.serve_at(&server, &servers).await {
                Ok(SessionGone) => return,
                Err(failure) => {
                    if failure.fate() != Fate::Refused {
                        servers.give_up(&server);
                    }
                    failure
                }
            },
            Err(failure) => failure,
        };
        // Another endpoint may do. If none does, no waiter must wait for ever.
        unsafe_ones = if failure.is_unsafe() { unsafe_ones + 1 } else { 0 };
        if unsafe_ones >= servers.count() {
            stream.tell_all(&failure.clone().into_error(&name, Effect::None));
        }
        // A refused watch will be refused again: the right may come back, but not within milliseconds.
        let lasted = begun.elapsed();
        delay = if lasted > servers.longest_delay() { servers.retry_delay() } else { delay * 2 };
        delay = delay.min(servers.longest_delay());
        tracing::debug!(?failure, ?delay, "restoring the watches of a session");
        time::sleep(delay.saturating_sub(lasted)).await;
    }
}

struct SessionGone;

struct Stream {
    orders: Orders,
    watched: HashMap<i64, Watched>,
    /// The watches that the server has not answered yet, in the order of asking, because a refusal has no number.
    asked: VecDeque<i64>,
    /// Watches whose keys have not been looked at since they were created, or since something was written there.
    unproven: Vec<i64>,
    /// Watches that were refused to the user. If a look at their keys is allowed, the stream has an old login.
    denied: Vec<i64>,
    /// Watches that nobody needs any more, and that the server still has to be told of.
    ended: Vec<i64>,
}

struct AnswerStream<'a> {
    server: &'a Server,
    servers: &'a Servers,
    stream: WatchResponseStream,
}

impl Stream {
    /// Waits until there are watches. Returns `false` if the session has gone.
    async fn wait_for_watches(&mut self) -> bool {
        while self.watched.is_empty() {
            match self.orders.recv().await {
                Some(order) => drop(self.take(order)),
                None => return false,
            }
        }
        true
    }

    /// Notes an order, and returns the requests that must be sent at once.
    fn take(&mut self, order: Order) -> Vec<WatchRequest> {
        match order {
            Order::Begin(number, watched) => {
                let begin = watched.requests(number).collect();
                self.watched.insert(number, watched);
                begin
            }
            Order::End(number, twice) => {
                self.watched.remove(&number);
                self.ended.extend(numbers(number, twice));
                Vec::new()
            }
        }
    }

    async fn serve_at(&mut self, server: &Server, servers: &Servers) -> Result<SessionGone, Failure> {
        let limit = servers.request_timeout;
        let mut left = std::pin::pin!(servers.left(server));
        self.unproven.clear();
        self.denied.clear();
        self.ended.clear();
        let watches = self.watched.iter().flat_map(|(number, watched)| watched.requests(*number));
        let mut begin: Vec<_> = watches.collect();
        let Some(WatchRequest::Begin(number, key, options)) = begin.pop() else {
            unreachable!("a stream is opened for somebody")
        };
        self.asked = VecDeque::from([number]);
        let open = || {
            let (mut client, key, options) = (server.watch.clone(), key.clone(), options.clone());
            async move { client.watch(key, Some(options)).await }
        };
        let (mut requests, stream) = servers.logged_in(&server.name, open).await?.split();
        let mut answers = AnswerStream { server, servers, stream };
        for request in begin {
            self.send(request, &mut requests, &mut answers).await?;
        }
        let mut end_at = Instant::now();
        loop {
            let (none_ended, mut must_end) = (self.ended.is_empty(), false);
            tokio::select! {
                answer = answers.stream.message() => self.hear_all(answer?, &mut answers)?,
                order = self.orders.recv() => {
                    let Some(order) = order else { return Ok(SessionGone) };
                    for request in self.take(order) {
                        self.send(request, &mut requests, &mut answers).await?;
                        must_end = true;
                    }
                }
                () = time::sleep_until(end_at), if !self.ended.is_empty() => must_end = true,
                () = &mut left => return Err(Failure::NoAnswer(limit)),
            }
            if none_ended {
                end_at = Instant::now() + LONGEST_ENDED;
            }
            if must_end || self.ended.len() >= MOST_ENDED {
                for number in mem::take(&mut self.ended) {
                    self.send(WatchRequest::End(number), &mut requests, &mut answers).await?;
                }
            }
            while !self.unproven.is_empty() {
                self.prove(&answers).await?;
            }
            if mem::take(&mut self.denied).iter().any(|number| self.watched.contains_key(number)) {
                return Err(Failure::old_login());
            }
        }
    }

    /// Sends a request, and hears answers meanwhile: a server whose answers nobody reads does not read either.
    async fn send(
        &mut self,
        request: WatchRequest,
        requests: &mut WatchRequestSender,
        answers: &mut AnswerStream<'_>,
    ) -> Result<(), Failure> {
        if let WatchRequest::Begin(number, ..) = request {
            self.asked.push_back(number);
        }
        let mut sending = std::pin::pin!(within(answers.servers.request_timeout, request.send(requests)));
        loop {
            tokio::select! {
                biased;
                sent = &mut sending => return sent,
                answer = answers.stream.message() => self.hear_all(answer?, answers)?,
            }
        }
    }

    /// Hears an answer and all answers that have arrived behind it, so that many looks become one.
    fn hear_all(
        &mut self,
        first: Option<WatchResponse>,
        answers: &mut AnswerStream<'_>,
    ) -> Result<(), Failure> {
        let mut next = Some(first);
        while let Some(answer) = next {
            self.hear(&answer.ok_or_else(closed)?, answers)?;
            next = answers.stream.message().now_or_never().transpose()?;
        }
        Ok(())
    }

    fn hear(&mut self, answer: &WatchResponse, answers: &AnswerStream<'_>) -> Result<(), Failure> {
        answers.servers.identity.check_number(answer.header())?;
        let asked = if answer.created() { self.asked.pop_front() } else { None };
        let id = if answer.canceled() { asked.unwrap_or(answer.watch_id()) } else { answer.watch_id() };
        if asked.is_some_and(|asked| asked != id) {
            return Err(Failure::renumbered());
        }
        let number = id & !1;
        // An answer about a watch that nobody needs any more is ignored.
        let Some(watched) = self.watched.get(&number) else { return Ok(()) };
        if answer.canceled() {
            if !is_denied(answer.cancel_reason()) {
                return Err(etcd_client::Error::WatchError(answer.cancel_reason().to_owned()).into());
            }
            self.denied.push(number);
            self.unproven.push(number);
        } else if answer.events().iter().any(|event| is_deletion(event, watched.before)) {
            self.tell(number, Ok(answer.header().map_or(0, |header| header.revision())));
        } else if answer.created() && id == *numbers(number, watched.twice).end()
            || answer.events().iter().any(|event| event.event_type() == EventType::Put)
        {
            self.unproven.push(number);
        }
        Ok(())
    }

    fn tell(&mut self, number: i64, gone: Result<i64>) {
        if let Some(watched) = self.watched.remove(&number) {
            // The waiter may have given up just now.
            let _ = watched.gone.send(gone);
        }
    }

    fn tell_all(&mut self, error: &Error) {
        for (_, watched) in self.watched.drain() {
            let _ = watched.gone.send(Err(error.clone()));
        }
    }

    /// Looks at keys whose watches may have missed a deletion. A server that is cut off from the others hears of no
    /// deletions and does not say so. Such a server cannot answer this look, and is given up.
    async fn prove(&mut self, answers: &AnswerStream<'_>) -> Result<(), Failure> {
        let server = answers.server;
        let mut batch = self.unproven.split_off(self.unproven.len().saturating_sub(MOST_LOOKS));
        batch.retain(|number| self.watched.contains_key(number));
        let look = txn::look_at_all(batch.iter().map(|number| &*self.watched[number].key));
        let look = async || server.kv.clone().txn(look.clone()).await;
        let answer = match answers.servers.logged_in(&server.name, look).await {
            Err(failure) if failure.fate() == Fate::Refused => {
                let error = failure.into_error(&server.name, Effect::None);
                batch.into_iter().for_each(|number| self.tell(number, Err(error.clone())));
                return Ok(());
            }
            answer => answer?,
        };
        let revision = txn::revision(&answer);
        for (number, found) in batch.into_iter().zip(txn::gets(&answer)) {
            let Some(watched) = self.watched.get(&number) else { continue };
            let is_kept = watched.lease.is_none_or(|lease| txn::is_bound_to(&found, lease));
            if !is_kept || !txn::is_older(&found, watched.before) {
                self.tell(number, Ok(revision));
            } else if txn::is_endless(&found) {
                let message = format!(
                    "the queue entry {:?} has no lease, so it would block the lock forever; if it was copied \
                     from another cluster, delete it",
                    watched.key
                );
                self.tell(number, Err(Error::new(ErrorKind::UnsafeConfig, message)));
            }
        }
        Ok(())
    }
}

enum WatchRequest {
    Begin(i64, String, WatchOptions),
    End(i64),
}

impl WatchRequest {
    async fn send(self, requests: &mut WatchRequestSender) -> Result<(), etcd_client::Error> {
        match self {
            Self::Begin(_, key, options) => requests.watch(key, Some(options)).await,
            Self::End(number) => requests.cancel(number).await,
        }
    }
}

pub(crate) async fn within<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, etcd_client::Error>>,
) -> Result<T, Failure> {
    Ok(time::timeout(limit, request).await.map_err(|_| Failure::NoAnswer(limit))??)
}

fn closed() -> Failure {
    etcd_client::Error::WatchError("the stream was closed".to_owned()).into()
}

/// Returns whether an event is the deletion of an entry that was still there at the revision `since`. A server that
/// lags behind tells a new watch of deletions before that, of earlier entries with the same name.
fn is_deletion(event: &Event, since: i64) -> bool {
    event.event_type() == EventType::Delete && event.kv().is_some_and(|kv| kv.mod_revision() >= since)
}

/// Returns whether a watch was refused to the user, or to a login that is over. Some versions give one reason for both.
fn is_denied(reason: &str) -> bool {
    ["permission denied", "invalid auth token", "revision of auth store is old"]
        .iter()
        .any(|denied| reason.contains(denied))
}
