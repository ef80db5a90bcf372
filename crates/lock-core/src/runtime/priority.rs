//! Low-priority tasks on the shared background thread.
//!
//! Tokio runs ready tasks in FIFO order, and a renewal passes through the run queue several times. If thousands of
//! waiters were ready, each pass would wait for all of them, and the lease would expire. A low-priority task therefore
//! needs a permit for each poll. Tasks without a permit wait on a semaphore instead of in the run queue.
//!
//! A second thread would also protect renewals, but waiters share their connections with renewals, so every handoff
//! would have to cross threads several times.

use std::{cell::OnceCell, future::poll_fn, mem, sync::Arc, task::Poll};

use tokio::sync::Semaphore;

/// The number of low-priority polls that can be ahead of another task. This is enough to fill a batch of requests.
const MAX_SCHEDULED: usize = 64;

thread_local! {
    static PERMITS: OnceCell<Arc<Semaphore>> = const { OnceCell::new() };
}

/// Makes [`low_priority`] take effect on the current thread, which must drive exactly one runtime.
pub(crate) fn enable_on_this_thread() {
    PERMITS.with(|permits| _ = permits.set(Arc::new(Semaphore::new(MAX_SCHEDULED))));
}

/// Wraps the future of a background task so that it cannot delay renewals, however many such tasks are ready.
///
/// Use this for tasks whose number grows with the number of keys or waiters, and pass the result directly to `spawn`.
/// It has no effect in a runtime chosen with [`with_background`](crate::backend::with_background).
pub fn low_priority<F: Future>(work: F) -> impl Future<Output = F::Output> {
    // An async block would reserve space for the future twice, once as a capture and once pinned.
    let mut work = Box::pin(work);
    async move {
        let Some(permits) = PERMITS.with(|permits| permits.get().cloned()) else { return work.await };
        loop {
            let permit = permits.acquire().await.expect("the semaphore is never closed");
            // Go through the run queue with the permit. Otherwise it would be free again before any other task ran.
            // Tokio's `yield_now` would also wait for the I/O driver, which would slow down every handoff.
            poll_fn(|context| {
                context.waker().wake_by_ref();
                Poll::Ready(())
            })
            .await;
            until_woken().await;
            if let Poll::Ready(output) = poll_fn(|context| Poll::Ready(work.as_mut().poll(context))).await {
                return output;
            }
            drop(permit);
            until_woken().await;
        }
    }
}

/// Suspends the task until it is woken through a waker that was registered earlier.
fn until_woken() -> impl Future<Output = ()> {
    let mut was_polled = false;
    poll_fn(move |_| if mem::replace(&mut was_polled, true) { Poll::Ready(()) } else { Poll::Pending })
}
