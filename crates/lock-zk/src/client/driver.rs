//! Polls the task of the client library that sends and receives over a connection.
//!
//! The session's task polls the driver on the background thread, so that no answer is missed while the callers' threads
//! compute. To wake that thread for each request would take longer than to send the request. So a caller polls the
//! driver itself, once, and leaves the rest to the session's task:
//!
//! 1. [`Driver::send`] counts the caller as a sender, makes the requests, and polls the library's task. The requests go
//!    out as far as the socket takes them.
//! 2. The [`Bell`] is the waker of the library's task, and rings for new requests and for answers. If there are no
//!    senders, the bell wakes the session's task at once. Otherwise the last sender to leave wakes the session's task.
//! 3. No thread waits for the mutex around the library's task. A sender that finds the mutex locked leaves its requests
//!    to the thread that polls: either that poll still finds the requests, or the bell has rung since the poll began.
//!
//! A ring cannot get lost between the bell and the last sender. The bell sets `rung` before it reads `senders`, and a
//! sender leaves `senders` before it reads `rung`. So at least the later of the two wakes the session's task.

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
    bell: Arc<Bell>,
    waker: Waker,
}

struct Task {
    /// Dropped only with the connection, after all futures that wait for a watch, since they would panic.
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    state: StateWatcher,
    is_over: bool,
}

/// Wakes the session's task when there is something to do, unless a caller is about to poll.
#[derive(Default)]
struct Bell {
    session: AtomicWaker,
    /// The number of callers that are about to poll.
    senders: AtomicUsize,
    /// Whether the bell has rung since the last poll began.
    rung: AtomicBool,
}

impl Driver {
    pub(crate) fn new(future: Box<dyn Future<Output = ()> + Send>, state: StateWatcher) -> Self {
        let bell = Arc::new(Bell::default());
        let waker = Waker::from(Arc::clone(&bell));
        Self { task: Mutex::new(Task { future: Box::into_pin(future), state, is_over: false }), bell, waker }
    }

    /// Sends and receives. Ready when the connection is broken. If several tasks poll, the last is woken.
    pub(crate) fn poll(&self, context: &Context<'_>) -> Poll<()> {
        self.bell.session.register(context.waker());
        match self.task.try_lock() {
            Some(mut task) => task.poll(&self.bell, &self.waker),
            // A caller polls now. The background thread must not wait for the caller's thread, which may not run for
            // long. The last sender to leave wakes this task for what that poll leaves to do.
            None => {
                self.bell.ring();
                Poll::Pending
            }
        }
    }

    /// Makes requests, and sends them as far as the socket takes them at once.
    pub(crate) fn send<T>(&self, make: impl FnOnce() -> T) -> T {
        self.bell.senders.fetch_add(1, Ordering::SeqCst);
        let _sender = Sender(&self.bell);
        let requests = make();
        // If another thread polls now, that poll may have missed the requests. Then the bell has rung, and the
        // session's task is woken later.
        if let Some(mut task) = self.task.try_lock()
            && task.poll(&self.bell, &self.waker).is_ready()
        {
            self.bell.rung.store(true, Ordering::SeqCst);
        }
        requests
    }
}

impl Task {
    /// Polls the library's task until the connection is broken. In the poll in which the connection breaks, the library
    /// only opens a socket to connect again. To send anything, the library would need another poll, which never comes.
    fn poll(&mut self, bell: &Bell, waker: &Waker) -> Poll<()> {
        if self.is_over {
            return Poll::Ready(());
        }
        bell.rung.store(false, Ordering::SeqCst);
        // If the library panics, its task is not polled again.
        self.is_over = true;
        let polled = self.future.as_mut().poll(&mut Context::from_waker(waker));
        self.is_over = polled.is_ready() || self.state.peek_state() != SessionState::SyncConnected;
        if self.is_over { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Bell {
    fn ring(&self) {
        // Either the bell sees that no caller is about to poll, or the last sender sees that the bell has rung.
        self.rung.store(true, Ordering::SeqCst);
        if self.senders.load(Ordering::SeqCst) == 0 {
            self.session.wake();
        }
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.ring();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.ring();
    }
}

/// A caller that is about to poll, until this value is dropped.
struct Sender<'a>(&'a Bell);

impl Drop for Sender<'_> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::SeqCst) == 1 && self.0.rung.load(Ordering::SeqCst) {
            self.0.session.wake();
        }
    }
}
