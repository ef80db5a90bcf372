//! Request batching: requests that arrive while others are in flight are collected and sent together.
//!
//! # How it works
//!
//! A request that finds little under way goes out at once, on its caller's task, if the store lets any go alone. Any
//! other request is collected. Up to [`MOST_UNDER_WAY`] tasks in the background each let all callers that are ready add
//! their requests, send what is collected as a batch, wait for the answer, and send the next batch, until nothing is
//! left. So the more there is to send, the larger the batches become.
//!
//! An answer wakes its callers together, and they would all meet in one batch, so that the program and the server take
//! turns at being idle. So a batch that has half of the callers goes at once, however many are under way.
//!
//! Only these tasks send and end batches. A caller that goes away, or whose future is not polled, holds up none of the
//! others.
//!
//! etcd and ZooKeeper check the conditions of a whole batch before they change anything: two claims on a free key in
//! the same batch would both hold the key. So a batch has at most one request for each key. A further request for a key
//! that is collected goes out alone. Redis runs the requests of a batch one by one, and needs no such rule.

use std::{
    collections::{HashSet, VecDeque},
    fmt,
    future::{pending, ready},
    hash::{BuildHasher, RandomState},
    mem,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use tokio::{runtime::Handle, sync::oneshot, task::yield_now};

use crate::{guard::BoxFuture, util::mutex::Mutex};

/// How many batches are under way at most by default, unless they are full. A single batch would leave a distant server
/// idle in between. With many, each would be small.
const MOST_UNDER_WAY: usize = 4;

/// How many requests a batch has at most.
const MOST_IN_A_BATCH: usize = 64;

/// How many requests a batch has at least that goes at once.
const LEAST_AT_ONCE: usize = 16;

/// The longest key of a request in a batch, in bytes. Servers refuse requests of more than about one MiB, and a request
/// names its key several times.
const LONGEST_KEY: usize = 256;

/// Collects requests of type `R` and sends them in batches. Each request gets a response of type `A`.
pub struct Batches<R, A> {
    runtime: Handle,
    send: SendAll<R, A>,
    hasher: RandomState,
    /// How many requests go out alone before others are collected.
    most_alone: usize,
    most_under_way: usize,
    /// With this many requests collected, a batch goes out although others are under way.
    full: usize,
    state: Mutex<BatchState<R, A>>,
}

type SendAll<R, A> = Box<dyn Fn(Vec<R>) -> Responses<A> + Send + Sync>;

/// The responses to a batch, in the order of its requests. `None` means that the servers rejected the whole batch
/// because of one request, and executed nothing.
pub type Responses<A> = BoxFuture<'static, Option<Vec<A>>>;

/// Polls `sending` once, so that the batch is sent immediately. This prevents a later request, such as a cleanup, from
/// overtaking it.
pub fn send_eagerly<A: Send + 'static>(
    sending: impl Future<Output = Option<Vec<A>>> + Send + 'static,
) -> Responses<A> {
    let mut sending = Box::pin(sending) as Responses<A>;
    match sending.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(answers) => Box::pin(ready(answers)),
        Poll::Pending => sending,
    }
}

/// Takes the answer for a caller, or `None` if its request must go out alone.
type Caller<A> = oneshot::Sender<Option<A>>;

struct BatchState<R, A> {
    alone: usize,
    under_way: usize,
    /// How many callers have a request in a batch, or have not taken its answer yet.
    callers: usize,
    /// Whether a task is about to send what is collected at once.
    is_hurried: bool,
    collected: VecDeque<Collected<R, A>>,
    /// The hashes of the keys of all that is collected. If two keys share a hash, a request more goes out alone.
    keys: HashSet<u64>,
}

struct Collected<R, A> {
    key: Option<u64>,
    request: R,
    answer: Caller<A>,
}

impl<R: Send + 'static, A: Send + 'static> Batches<R, A> {
    /// Creates a batcher that calls `send` in `runtime`. Requests are sent individually while fewer than `most_alone`
    /// are in flight.
    ///
    /// If a caller drops its future, `send` is either never called with that request, or has returned before the drop
    /// finishes. Anything that `send` does before it returns its future therefore happens before the caller's next
    /// request.
    pub fn new(
        runtime: Handle,
        most_alone: usize,
        send: impl Fn(Vec<R>) -> Responses<A> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Self::with_max_in_flight(MOST_UNDER_WAY, runtime, most_alone, send)
    }

    /// Like [`new`](Self::new), but sets the maximum number of batches in flight. Full batches are sent regardless of
    /// this limit. Use a low limit if a batch costs the server much more than each request in it.
    pub fn with_max_in_flight(
        most_under_way: usize,
        runtime: Handle,
        most_alone: usize,
        send: impl Fn(Vec<R>) -> Responses<A> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let (collected, keys) = (VecDeque::new(), HashSet::new());
        let state = BatchState { alone: 0, under_way: 0, callers: 0, is_hurried: false, collected, keys };
        let (send, hasher, state) = (Box::new(send), RandomState::new(), Mutex::new(state));
        // Behind a single batch, all callers would go on at once and leave the server idle.
        let full = if most_under_way > 1 { MOST_IN_A_BATCH } else { MOST_IN_A_BATCH / 4 };
        Arc::new(Self { runtime, send, hasher, most_alone, most_under_way, full, state })
    }

    /// Sends `request` in a batch, and returns its response. If `key` is set, no other request in the batch has the
    /// same key.
    ///
    /// # Errors
    ///
    /// Returns [`Unbatched`] if you must send the request yourself, for example because few requests are in flight or the
    /// servers rejected the batch. Keep that value until you have the response.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the request may already be in flight, but it will not be sent later.
    ///
    /// The future never completes if the runtime that sends the batches shuts down, so apply a timeout.
    pub async fn submit(
        self: &Arc<Self>,
        key: Option<&str>,
        request: impl FnOnce() -> R,
    ) -> Result<A, Unbatched<'_, R, A>> {
        let answer = self.collect(key, request)?;
        let answered = WaitingCaller { batches: self, answer }.answer().await;
        answered.ok_or_else(|| {
            self.state.lock().alone += 1;
            Unbatched(self)
        })
    }

    /// Collects a request, unless it is to go out alone. Returns where its answer will come.
    fn collect(
        self: &Arc<Self>,
        key: Option<&str>,
        request: impl FnOnce() -> R,
    ) -> Result<oneshot::Receiver<Option<A>>, Unbatched<'_, R, A>> {
        let mut state = self.state.lock();
        let is_quiet = state.under_way == 0 && state.alone < self.most_alone;
        let is_long = key.is_some_and(|key| key.len() > LONGEST_KEY);
        let key = key.filter(|_| !is_quiet).map(|key| self.hasher.hash_one(key));
        if is_quiet || is_long || key.is_some_and(|key| !state.keys.insert(key)) {
            state.alone += 1;
            return Err(Unbatched(self));
        }
        let (answer, answered) = oneshot::channel();
        state.collected.push_back(Collected { key, request: request(), answer });
        state.callers += 1;
        let count = state.collected.len();
        let has_half = self.most_under_way > 1 && count >= LEAST_AT_ONCE.max(state.callers / 2);
        let hurries = has_half && !mem::replace(&mut state.is_hurried, true);
        // A task begins with the first request of a batch. A full batch waits for no other: it would not get larger,
        // and a distant server would serve fewer requests than if each went out alone.
        let is_first = count % self.full == 1;
        if hurries || is_first && (state.under_way < self.most_under_way || count > 1) {
            state.under_way += 1;
            self.runtime.spawn(Arc::clone(self).send_collected(hurries));
        }
        Ok(answered)
    }

    async fn send_collected(self: Arc<Self>, mut hurries: bool) {
        let under_way = SendingTask(&self);
        loop {
            // An answer wakes many tasks at once. Their next requests come within two rounds of the scheduler, and
            // would otherwise wait for the answer to this batch.
            if !hurries {
                yield_now().await;
                yield_now().await;
            }
            let Some((sent, answers)) = self.send_batch(mem::take(&mut hurries)) else { break };
            let mut answered = sent.await.map(Vec::into_iter);
            for answer in answers {
                let _ = answer.send(answered.as_mut().and_then(Iterator::next));
            }
        }
        // It was counted as gone when nothing was left.
        mem::forget(under_way);
    }

    /// Sends the next batch. Returns `None`, and counts this task as gone, if there is nothing to send. Both
    /// happen under the lock, so a request that comes now finds either this task or room for another.
    fn send_batch(&self, hurries: bool) -> Option<(Responses<A>, Vec<Caller<A>>)> {
        let mut state = self.state.lock();
        state.is_hurried &= !hurries;
        let BatchState { collected, keys, under_way, .. } = &mut *state;
        let (mut requests, mut answers) = (Vec::new(), Vec::new());
        // The other tasks send what is left.
        if !hurries && *under_way > self.most_under_way && collected.len() < self.full {
            *under_way -= 1;
            return None;
        }
        while let Some(Collected { key, request, answer }) = collected.pop_front() {
            key.map(|key| keys.remove(&key));
            if !answer.is_closed() {
                requests.push(request);
                answers.push(answer);
            }
            if requests.len() == MOST_IN_A_BATCH {
                break;
            }
        }
        if requests.is_empty() {
            *under_way -= 1;
            return None;
        }
        Some(((self.send)(requests), answers))
    }
}

/// A request that must be sent individually. It counts as in flight until this value is dropped.
pub struct Unbatched<'a, R, A>(&'a Batches<R, A>);

impl<R, A> Drop for Unbatched<'_, R, A> {
    fn drop(&mut self) {
        self.0.state.lock().alone -= 1;
    }
}

/// A task that sends batches. Dropped when the task panics, or its runtime ends.
struct SendingTask<'a, R, A>(&'a Batches<R, A>);

impl<R, A> Drop for SendingTask<'_, R, A> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.under_way -= 1;
        // Perhaps no other task would send these, and no later request would begin one.
        state.collected.clear();
        state.keys.clear();
    }
}

struct WaitingCaller<'a, R, A> {
    batches: &'a Batches<R, A>,
    answer: oneshot::Receiver<Option<A>>,
}

impl<R, A> WaitingCaller<'_, R, A> {
    async fn answer(mut self) -> Option<A> {
        match (&mut self.answer).await {
            Ok(answer) => answer,
            // The task that sent the batch has ended, and the servers may still execute the batch. To send the request
            // again would be wrong, so the caller waits until its time is over.
            Err(_) => pending().await,
        }
    }
}

/// Has the request of a caller that goes away not sent any more. If a task is sending it at this moment, waits until it
/// is sent, since the caller's next request may have to come after.
impl<R, A> Drop for WaitingCaller<'_, R, A> {
    fn drop(&mut self) {
        self.answer.close();
        self.batches.state.lock().callers -= 1;
    }
}

impl<R, A> fmt::Debug for Unbatched<'_, R, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Alone")
    }
}

impl<R, A> fmt::Debug for Batches<R, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batches").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
