//! Requests under way to several servers, whose caller is woken once for a majority and not for each answer.
//!
//! All requests share one waker, the [`Bell`], which counts down the answers that the caller needs. It cannot tell an
//! answer from another step of a request, such as a connection that is open now, and counts both. So the caller may be
//! woken early, but never late: each answer that it needs rings at least once after the last poll.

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

/// A stream of the replies, in no order, each with the index of its server.
pub(crate) struct Asked<T> {
    pending: Vec<Indexed<T>>,
    /// How many more replies the caller needs before it can do anything.
    needed: usize,
    bell: Arc<Bell>,
}

#[derive(Default)]
struct Bell {
    caller: AtomicWaker,
    /// How many rings are left until the caller is woken.
    left: AtomicUsize,
}

pub(crate) fn indexed<T: Send + 'static>(
    index: usize,
    reply: impl Future<Output = Reply<T>> + Send + 'static,
) -> Indexed<T> {
    // An async block would have room for the request twice.
    Box::pin(reply.map(move |reply| (index, reply)))
}

impl<T> Asked<T> {
    pub(crate) fn new() -> Self {
        Self::from_iter([])
    }

    /// Lets the caller sleep until so many replies may be there, or all.
    pub(crate) fn need(&mut self, replies: usize) {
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

    /// Drops the replies that have come. Ready when none is left.
    pub(crate) fn drain(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while std::task::ready!(Pin::new(&mut *self).poll_next(context)).is_some() {}
        Poll::Ready(())
    }
}

impl<T> FromIterator<Indexed<T>> for Asked<T> {
    fn from_iter<I: IntoIterator<Item = Indexed<T>>>(requests: I) -> Self {
        Self { pending: requests.into_iter().collect(), needed: 0, bell: Arc::default() }
    }
}

impl<T> Stream for Asked<T> {
    type Item = (usize, Reply<T>);

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_empty() {
            return Poll::Ready(None);
        }
        // Before the requests are polled, which find all that rang until now.
        self.bell.caller.register(context.waker());
        self.bell.left.swap(self.needed.clamp(1, self.len()), Ordering::AcqRel);
        let bell = Waker::from(Arc::clone(&self.bell));
        for place in 0..self.len() {
            if let Poll::Ready(reply) = self.pending[place].poll_unpin(&mut Context::from_waker(&bell)) {
                drop(self.pending.remove(place));
                self.needed = self.needed.saturating_sub(1);
                return Poll::Ready(Some(reply));
            }
        }
        // A task that has used up its budget is shown no replies, and tokio rings once for all of them.
        if !has_budget_remaining() {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        // Further rings wrap around, and the next poll sets the count anew.
        if self.left.fetch_sub(1, Ordering::AcqRel) == 1 {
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
    fn a_majority_wakes_its_caller_once() {
        let (servers, replies): (Vec<_>, Vec<_>) = (0..5).map(|_| oneshot::channel::<()>()).unzip();
        let answer = |_| Ok(Response { value: (), repeated: false });
        let mut asked: Asked<()> = replies.into_iter().map(|reply| indexed(0, reply.map(answer))).collect();
        asked.need(3);
        let wakes = Arc::<Wakes>::default();
        let caller = Waker::from(Arc::clone(&wakes));
        let mut polled = usize::MAX;
        for (server, expected) in servers.into_iter().zip([0, 0, 1, 2, 3]) {
            if polled != wakes.0.load(Ordering::Relaxed) {
                polled = wakes.0.load(Ordering::Relaxed);
                assert!(asked.drain(&mut Context::from_waker(&caller)).is_pending());
            }
            drop(server);
            assert_eq!(wakes.0.load(Ordering::Relaxed), expected);
        }
    }
}
