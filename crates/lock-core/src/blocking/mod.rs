//! The API for synchronous code. Start with [`BlockingLocker`].

// Each call is spawned on the background runtime, and the caller waits on a `std` channel. The two obvious alternatives
// fail inside a tokio task: `Handle::block_on` panics there, and polling the future on the caller's thread hangs,
// because tokio defers some wakeups until the task yields.

// The reference lists the methods of `BlockingLocker` in this order.
mod locker;

mod guard;
mod leader;
mod multi;
mod once;
mod permits;

use std::{
    future,
    pin::pin,
    sync::mpsc::{self, Receiver},
    time::Duration,
};

use tokio::runtime::Handle;
use tracing::Instrument;

pub use self::{
    guard::BlockingGuard,
    leader::BlockingHolderWatch,
    locker::BlockingLocker,
    multi::BlockingMultiGuard,
    once::{BlockingOnce, BlockingRunGuard},
    permits::{BlockingMultiPermit, BlockingPermit, BlockingPermits},
};
use crate::{
    error::{Error, ErrorKind, Result},
    nesting,
    options::Options,
    runtime::background::{is_background_thread, shared_runtime},
};

/// The longest that a `Drop` implementation blocks.
const MAX_DROP_WAIT: Duration = Options::MAX_DEFAULT_REQUEST_TIMEOUT;

/// Returns the background runtime, unless the current thread drives it and would therefore wait for itself.
fn runtime_to_wait_for() -> Result<Handle> {
    if is_background_thread() {
        let message = "cannot make a blocking call on the thread that renews locks, for example from an observer; \
                       make the call on another thread";
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    shared_runtime()
}

/// Starts `work` on `runtime`. The future is dropped before its output is sent.
fn spawn<T: Send + 'static>(runtime: &Handle, work: impl Future<Output = T> + Send + 'static) -> Receiver<T> {
    let (sender, receiver) = mpsc::sync_channel::<T>(1);
    let locks = nesting::enclosing_locks();
    let task = async move {
        let output = {
            let mut work = pin!(work);
            future::poll_fn(|context| nesting::inside(locks.iter().cloned(), || work.as_mut().poll(context)))
                .await
        };
        // Only a `Drop` implementation stops waiting, and it has no use for the output.
        let _ = sender.send(output);
    };
    runtime.spawn(task.in_current_span());
    receiver
}

/// Runs `work` on the background runtime and waits for its result.
fn block_on<T: Send + 'static>(work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
    spawn(&runtime_to_wait_for()?, work).recv().unwrap_or_else(|_| {
        let message =
            "the backend or an observer panicked during a blocking call; the call may have taken effect";
        Err(Error::new(ErrorKind::Unexpected, message))
    })
}

/// Runs `cleanup` on the background runtime. Waits for at most [`MAX_DROP_WAIT`], and not at all on that runtime.
fn block_in_drop(cleanup: impl Future<Output = ()> + Send + 'static) {
    let Ok(runtime) = shared_runtime() else { return };
    let done: Receiver<()> = spawn(&runtime, cleanup);
    if !is_background_thread() {
        let _ = done.recv_timeout(MAX_DROP_WAIT);
    }
}

/// Runs the `release` of a guard that is being dropped, like [`block_in_drop`].
fn release_in_drop(release: impl Future<Output = Result<()>> + Send + 'static) {
    block_in_drop(async move {
        if let Err(error) = release.await
            && error.kind() != ErrorKind::Lost
        {
            tracing::warn!(%error, "cannot release the lock of a dropped guard; retrying in the background");
        }
    });
}
