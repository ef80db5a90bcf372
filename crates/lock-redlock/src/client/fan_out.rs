//! Concurrent requests to several servers, which wake their caller once per quorum instead of once per response.
//!
//! All requests share a [`QuorumWaker`], which counts down the responses that the caller needs. It can't distinguish a
//! response from other progress, such as a completed connection, so it counts both. The caller may therefore be woken
//! early, but never late: each response that it needs calls the waker at least once after the last poll.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures_util::{FutureExt, Stream, task::AtomicWaker};
use lock_core::backend::BoxFuture;
use tokio::task::coop::has_budget_remaining;

use crate::protocol::scripts::Reply;

type Indexed<T> = BoxFuture<'static, (usize, Reply<T>)>;

/// An unordered stream of replies, each with the index of its server.
pub(crate) struct FanOut<T> {
    pending: Vec<Indexed<T>>,
    /// How many more replies the caller needs before it can do anything.
    needed: usize,
    waker: Arc<QuorumWaker>,
}

#[derive(Default)]
struct QuorumWaker {
    caller: AtomicWaker,
    /// How many more wakeups it takes to wake the caller.
    remaining: AtomicUsize,
}

pub(crate) fn indexed<T: Send + 'static>(
    index: usize,
    reply: impl Future<Output = Reply<T>> + Send + 'static,
) -> Indexed<T> {
    // An async block would store the request's future twice.
    Box::pin(reply.map(move |reply| (index, reply)))
}

impl<T> FanOut<T> {
    pub(crate) fn new() -> Self {
        Self::from_iter([])
    }

    /// Lets the caller sleep until this many replies may have arrived, or all of them if fewer are pending.
    pub(crate) fn wake_after(&mut self, replies: usize) {
        self.needed = replies;
    }

    pub(crate) fn push(&mut self, request: Indexed<T>) {
        self.pending.push(request);
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(crate) fn into_requests(self) -> impl Iterator<Item = Indexed<T>> {
        self.pending.into_iter()
    }

    /// Discards the replies that have arrived. Returns `Ready` when no request is left.
    pub(crate) fn drain(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while std::task::ready!(Pin::new(&mut *self).poll_next(context)).is_some() {}
        Poll::Ready(())
    }
}

impl<T> FromIterator<Indexed<T>> for FanOut<T> {
    fn from_iter<I: IntoIterator<Item = Indexed<T>>>(requests: I) -> Self {
        Self { pending: requests.into_iter().collect(), needed: 0, waker: Arc::default() }
    }
}

impl<T> Stream for FanOut<T> {
    type Item = (usize, Reply<T>);

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_empty() {
            return Poll::Ready(None);
        }
        // Reset the count first. Polling the requests then finds the progress behind any earlier wakeup.
        self.waker.caller.register(context.waker());
        self.waker.remaining.swap(self.needed.clamp(1, self.len()), Ordering::AcqRel);
        let waker = Waker::from(Arc::clone(&self.waker));
        for index in 0..self.len() {
            if let Poll::Ready(reply) = self.pending[index].poll_unpin(&mut Context::from_waker(&waker)) {
                drop(self.pending.remove(index));
                self.needed = self.needed.saturating_sub(1);
                return Poll::Ready(Some(reply));
            }
        }
        // A task that has exhausted its tokio budget sees no replies, and gets just one wakeup for all of them.
        if !has_budget_remaining() {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl Wake for QuorumWaker {
    fn wake(self: Arc<Self>) {
        // Further wakeups wrap around, and the next poll resets the count.
        if self.remaining.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.caller.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use lock_redis::Response;
    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn caller_is_woken_once_per_majority() {
        let (servers, replies): (Vec<_>, Vec<_>) = (0..5).map(|_| oneshot::channel::<()>()).unzip();
        let response = |_| Ok(Response { value: (), repeated: false });
        let mut pending: FanOut<()> =
            replies.into_iter().map(|reply| indexed(0, reply.map(response))).collect();
        pending.wake_after(3);
        let wakes = Arc::<Wakes>::default();
        let caller = Waker::from(Arc::clone(&wakes));
        let mut polled = usize::MAX;
        for (server, expected) in servers.into_iter().zip([0, 0, 1, 2, 3]) {
            if polled != wakes.0.load(Ordering::Relaxed) {
                polled = wakes.0.load(Ordering::Relaxed);
                assert!(pending.drain(&mut Context::from_waker(&caller)).is_pending());
            }
            drop(server);
            assert_eq!(wakes.0.load(Ordering::Relaxed), expected);
        }
    }
}
