//! Polls the client library's task, which does the I/O of a connection.
//!
//! The session's task polls the driver on the background thread, so that no response is missed while the callers'
//! threads are busy. Waking that thread for each request would take longer than sending the request. A caller therefore
//! polls the driver once itself, and leaves the rest to the session's task:
//!
//! 1. [`Driver::send`] registers the caller as a sender, builds the requests, and polls the library's task. This writes
//!    as much as the socket accepts.
//! 2. [`DriverWaker`] is the waker of the library's task, so it is notified of new requests and of responses. If there
//!    are no senders, it wakes the session's task immediately. Otherwise, the last sender to finish does that.
//! 3. No thread blocks on the mutex around the library's task. A sender that finds it locked leaves its requests to the
//!    thread that is polling. Either that poll still sees them, or the waker has been notified since it started.
//!
//! No wakeup can be lost between the waker and the last sender. The waker sets `notified` before it reads `senders`,
//! and a sender decrements `senders` before it reads `notified`. So at least the later of the two wakes the session's
//! task.

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use zookeeper_client::{SessionState, StateWatcher};

pub(crate) struct Driver {
    task: Mutex<Task>,
    shared: Arc<DriverWaker>,
    waker: Waker,
}

struct Task {
    /// Dropped only with the connection, after all futures that wait for a watch, since they would panic.
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    state: StateWatcher,
    is_finished: bool,
}

/// Wakes the session's task when there is something to do, unless a caller is about to poll.
#[derive(Default)]
struct DriverWaker {
    session: AtomicWaker,
    /// The number of callers that are about to poll.
    senders: AtomicUsize,
    /// Whether the waker has been notified since the last poll started.
    notified: AtomicBool,
}

impl Driver {
    pub(crate) fn new(future: Box<dyn Future<Output = ()> + Send>, state: StateWatcher) -> Self {
        let shared = Arc::new(DriverWaker::default());
        let waker = Waker::from(Arc::clone(&shared));
        Self {
            task: Mutex::new(Task { future: Box::into_pin(future), state, is_finished: false }),
            shared,
            waker,
        }
    }

    /// Sends and receives. Ready when the connection is broken. If several tasks poll, the last is woken.
    pub(crate) fn poll(&self, context: &Context<'_>) -> Poll<()> {
        self.shared.session.register(context.waker());
        match self.task.try_lock() {
            Some(mut task) => task.poll(&self.shared, &self.waker),
            // A caller is polling. The background thread must not block on it, because the caller's thread may be
            // descheduled for a long time. The last sender to finish wakes this task for any remaining work.
            None => {
                self.shared.notify();
                Poll::Pending
            }
        }
    }

    /// Calls `build` to create requests, and writes as much of them as the socket accepts without blocking.
    pub(crate) fn send<T>(&self, build: impl FnOnce() -> T) -> T {
        self.shared.senders.fetch_add(1, Ordering::SeqCst);
        let _sender = SenderGuard(&self.shared);
        let requests = build();
        // If another thread is polling, it may have missed the requests. In that case the waker has been notified, and
        // the session's task is woken later.
        if let Some(mut task) = self.task.try_lock()
            && task.poll(&self.shared, &self.waker).is_ready()
        {
            self.shared.notified.store(true, Ordering::SeqCst);
        }
        requests
    }
}

impl Task {
    /// Polls the library's task until the connection is broken. In the poll in which the connection breaks, the library
    /// only opens a socket to connect again. To send anything, the library would need another poll, which never comes.
    fn poll(&mut self, shared: &DriverWaker, waker: &Waker) -> Poll<()> {
        if self.is_finished {
            return Poll::Ready(());
        }
        shared.notified.store(false, Ordering::SeqCst);
        // If the library panics, its task is not polled again.
        self.is_finished = true;
        let polled = self.future.as_mut().poll(&mut Context::from_waker(waker));
        self.is_finished = polled.is_ready() || self.state.peek_state() != SessionState::SyncConnected;
        if self.is_finished { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl DriverWaker {
    fn notify(&self) {
        // Either this sees that there are no senders, or the last sender sees `notified`.
        self.notified.store(true, Ordering::SeqCst);
        if self.senders.load(Ordering::SeqCst) == 0 {
            self.session.wake();
        }
    }
}

impl Wake for DriverWaker {
    fn wake(self: Arc<Self>) {
        self.notify();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.notify();
    }
}

/// Counts a caller as a sender until it is dropped.
struct SenderGuard<'a>(&'a DriverWaker);

impl Drop for SenderGuard<'_> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::SeqCst) == 1 && self.0.notified.load(Ordering::SeqCst) {
            self.0.session.wake();
        }
    }
}
