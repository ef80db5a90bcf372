//! Batches: requests that come while others are under way are collected and sent together.
//!
//! # How it works
//!
//! A request that finds little under way goes out at once, on its caller's task, if the store lets any go alone. Any
//! other request is collected. Up to [`MOST_UNDER_WAY`] tasks in the background each let all callers that are ready add
//! their requests, send what is collected as a batch, wait for the answer, and send the next batch, until nothing is
//! left. So the more there is to send, the larger the batches become.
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

use crate::{guard::BoxFuture, mutex::Mutex};

/// How many batches are under way at most by default, unless they are full. A single batch would leave a distant server
/// idle in between. With many, each would be small.
const MOST_UNDER_WAY: usize = 4;

/// How many requests a batch has at most.
const MOST_IN_A_BATCH: usize = 64;

/// The longest key of a request in a batch, in bytes. Servers refuse requests of more than about one MiB, and a request
/// names its key several times.
const LONGEST_KEY: usize = 256;

/// Collects requests of type `R` and sends them in batches. An answer has the type `A`.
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

type SendAll<R, A> = Box<dyn Fn(Vec<R>) -> Answers<A> + Send + Sync>;

/// The answers to the requests of a batch, in the same order; `None` if the servers have refused the batch because
/// of a request in it, and executed nothing.
pub type Answers<A> = BoxFuture<'static, Option<Vec<A>>>;

/// Polls `sending` for the first time, which sends the batch. So no later request, such as an undo, can come before.
pub fn sent_at_once<A: Send + 'static>(
    sending: impl Future<Output = Option<Vec<A>>> + Send + 'static,
) -> Answers<A> {
    let mut sending = Box::pin(sending) as Answers<A>;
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
    /// Makes batches that `send` sends in `runtime`. Requests go out alone while fewer than `most_alone` are under way.
    ///
    /// If the caller of a request goes away, `send` is either never called with that request, or has returned before
    /// the caller's future is dropped. What `send` does before it returns its future thus comes before all that the
    /// caller does next.
    pub fn new(
        runtime: Handle,
        most_alone: usize,
        send: impl Fn(Vec<R>) -> Answers<A> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Self::with_most_under_way(MOST_UNDER_WAY, runtime, most_alone, send)
    }

    /// As [`new`](Self::new), with another number of batches that are under way at most, unless they are full. Few suit
    /// a server to which a batch costs much more than a request in it.
    pub fn with_most_under_way(
        most_under_way: usize,
        runtime: Handle,
        most_alone: usize,
        send: impl Fn(Vec<R>) -> Answers<A> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let state = BatchState { alone: 0, under_way: 0, collected: VecDeque::new(), keys: HashSet::new() };
        let (send, hasher, state) = (Box::new(send), RandomState::new(), Mutex::new(state));
        // Behind a single batch, all callers would go on at once and leave the server idle.
        let full = if most_under_way > 1 { MOST_IN_A_BATCH } else { MOST_IN_A_BATCH / 4 };
        Arc::new(Self { runtime, send, hasher, most_alone, most_under_way, full, state })
    }

    /// Sends a `request`, and returns the answer. If there is a `key`, no other request in the batch has that key.
    ///
    /// # Errors
    ///
    /// The request must go out alone: little else is under way, or the servers refused the batch. Keep the value until
    /// the request is answered.
    ///
    /// # Cancel safety
    ///
    /// The request of a dropped future may be under way. It is not sent later.
    ///
    /// The future never ends if the runtime ends that sends the batches, so the caller must bound it.
    pub async fn ask(
        self: &Arc<Self>,
        key: Option<&str>,
        request: impl FnOnce() -> R,
    ) -> Result<A, Alone<'_, R, A>> {
        let answer = self.collect(key, request)?;
        let answered = WaitingCaller { batches: self, answer }.answer().await;
        answered.ok_or_else(|| {
            self.state.lock().alone += 1;
            Alone(self)
        })
    }

    /// Collects a request, unless it is to go out alone. Returns where its answer will come.
    fn collect(
        self: &Arc<Self>,
        key: Option<&str>,
        request: impl FnOnce() -> R,
    ) -> Result<oneshot::Receiver<Option<A>>, Alone<'_, R, A>> {
        let mut state = self.state.lock();
        let is_quiet = state.under_way == 0 && state.alone < self.most_alone;
        let is_long = key.is_some_and(|key| key.len() > LONGEST_KEY);
        let key = key.filter(|_| !is_quiet).map(|key| self.hasher.hash_one(key));
        if is_quiet || is_long || key.is_some_and(|key| !state.keys.insert(key)) {
            state.alone += 1;
            return Err(Alone(self));
        }
        let (answer, answered) = oneshot::channel();
        state.collected.push_back(Collected { key, request: request(), answer });
        // A task begins with the first request of a batch. A full batch waits for no other: it would not get larger,
        // and a distant server would serve fewer requests than if each went out alone.
        let is_first = state.collected.len() % self.full == 1;
        if is_first && (state.under_way < self.most_under_way || state.collected.len() > 1) {
            state.under_way += 1;
            self.runtime.spawn(Arc::clone(self).send_collected());
        }
        Ok(answered)
    }

    async fn send_collected(self: Arc<Self>) {
        let under_way = SendingTask(&self);
        loop {
            // An answer wakes many tasks at once. Their next requests come within two rounds of the scheduler, and
            // would otherwise wait for the answer to this batch.
            yield_now().await;
            yield_now().await;
            let Some((sent, answers)) = self.send_batch() else { break };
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
    fn send_batch(&self) -> Option<(Answers<A>, Vec<Caller<A>>)> {
        let mut state = self.state.lock();
        let BatchState { collected, keys, under_way, .. } = &mut *state;
        let (mut requests, mut answers) = (Vec::new(), Vec::new());
        // The other tasks send what is left.
        if *under_way > self.most_under_way && collected.len() < self.full {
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

/// A request that goes out alone, and is under way until this value is dropped.
pub struct Alone<'a, R, A>(&'a Batches<R, A>);

impl<R, A> Drop for Alone<'_, R, A> {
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
        drop(self.batches.state.lock());
    }
}

impl<R, A> fmt::Debug for Alone<'_, R, A> {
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
mod tests {
    use futures_util::{
        FutureExt,
        future::{join_all, ready},
    };
    use tokio::{
        runtime::Runtime,
        sync::{Notify, watch},
        time::{self, Duration},
    };

    use super::*;

    /// Batches of numbers, answered by ten times each number, and what was sent.
    type Numbers = (Arc<Batches<u32, u32>>, Arc<Mutex<Vec<Vec<u32>>>>);

    /// Refuses batches that have a zero.
    fn numbers() -> Numbers {
        let sent = Arc::<Mutex<Vec<_>>>::default();
        let log = Arc::clone(&sent);
        let batches = Batches::new(Handle::current(), 4, move |numbers: Vec<u32>| {
            let answers = (!numbers.contains(&0)).then(|| numbers.iter().map(|number| number * 10).collect());
            log.lock().push(numbers);
            Box::pin(ready(answers))
        });
        (batches, sent)
    }

    /// Takes all room for requests that go out alone.
    async fn busy(batches: &Arc<Batches<u32, u32>>) -> Vec<Alone<'_, u32, u32>> {
        join_all((0..4).map(|_| async { batches.ask(Some("9"), || 9).await.unwrap_err() })).await
    }

    #[tokio::test]
    async fn requests_that_come_while_others_are_under_way_go_together() {
        let (batches, sent) = &numbers();
        let _alone = busy(batches).await;
        let asked = (1..=200).map(|number| async move { batches.ask(None, || number).await.ok() });
        let answers: Vec<_> = join_all(asked).await;
        assert!(answers.into_iter().zip(1..).all(|(answer, number)| answer == Some(number * 10)));
        let sizes: Vec<_> = sent.lock().iter().map(Vec::len).collect();
        assert_eq!(sizes, [64, 64, 64, 8]);
    }

    #[tokio::test]
    async fn a_batch_has_one_request_for_each_key() {
        let (batches, sent) = &numbers();
        let _alone = busy(batches).await;
        let asked = (1..=6).map(|number| async move {
            batches.ask(Some(&(number % 3).to_string()), || number).await.is_ok()
        });
        assert_eq!(join_all(asked).await, [true, true, true, false, false, false]);
        assert_eq!(*sent.lock(), [[1, 2, 3]]);
    }

    #[tokio::test]
    async fn a_request_is_not_sent_after_its_caller_went_away() {
        let (batches, sent) = &numbers();
        let _alone = busy(batches).await;
        let gone = batches.ask(Some("1"), || 1).now_or_never();
        assert!(gone.is_none(), "it waits for its batch");
        assert_eq!(batches.ask(Some("2"), || 2).await.ok(), Some(20));
        assert_eq!(*sent.lock(), [[2]]);
    }

    #[test]
    fn a_request_whose_answer_never_comes_is_not_sent_again() {
        let (background, caller) = (Runtime::new().unwrap(), Runtime::new().unwrap());
        let sent = Arc::new(Notify::new());
        let batches = Batches::<u32, u32>::new(background.handle().clone(), 4, {
            let sent = Arc::clone(&sent);
            move |_| {
                sent.notify_one();
                Box::pin(pending())
            }
        });
        caller.block_on(async {
            let _alone = busy(&batches).await;
            let mut asked = Box::pin(batches.ask(Some("1"), || 1));
            tokio::select! {
                _ = &mut asked => panic!("there is no answer"),
                () = sent.notified() => {}
            }
            background.shutdown_background();
            // why: only time shows that nothing comes
            let answered = time::timeout(Duration::from_millis(200), asked).await;
            assert!(answered.is_err(), "the servers may still execute it: {answered:?}");
        });
    }

    /// Of a thousand requests, all that fill a batch are under way at once.
    #[tokio::test]
    async fn a_full_batch_waits_for_no_other() {
        let arrived = watch::Sender::new(0);
        let batches = &Batches::new(Handle::current(), 4, move |numbers: Vec<u32>| {
            arrived.send_modify(|arrived| *arrived += numbers.len());
            let mut arrived = arrived.subscribe();
            Box::pin(async move {
                arrived.wait_for(|arrived| *arrived >= 960).await.expect("the sender is in use");
                Some(numbers)
            })
        });
        let _alone = busy(batches).await;
        let asked = (0..1000).map(|number| async move { batches.ask(None, || number).await.ok() });
        let answers = time::timeout(Duration::from_secs(30), join_all(asked)).await;
        assert!(answers.expect("no batch waits for another").iter().all(Option::is_some));
    }

    #[tokio::test]
    async fn the_requests_of_a_refused_batch_go_out_alone() {
        let (batches, sent) = &numbers();
        let _alone = busy(batches).await;
        let asked = (0..3).map(|number| async move { batches.ask(None, || number).await.is_ok() });
        assert_eq!(join_all(asked).await, [false; 3]);
        assert_eq!(*sent.lock(), [[0, 1, 2]]);
        assert_eq!(batches.state.lock().alone, 4, "what is answered is under way no longer");
    }
}
