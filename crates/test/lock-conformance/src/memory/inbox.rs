//! The request queue of an in-memory server. It runs requests in order on a `T`, and can be paused and restarted.

use std::{fmt, mem, sync::Arc};

use lock_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::{sync::oneshot, task};

/// A handle to the server's state and its request queue. Clones share both.
#[derive(Default)]
pub(super) struct Inbox<T>(Arc<Mutex<State<T>>>);

#[derive(Default)]
struct State<T> {
    table: T,
    is_paused: bool,
    /// The requests that arrived while the server was paused.
    pending: Vec<Request<T>>,
}

type Request<T> = Box<dyn FnOnce(&mut T) + Send>;

impl<T> Inbox<T> {
    /// Sends a request and awaits the response. If the future is dropped at its first await point, nothing is sent. If
    /// it is dropped later, the server still executes the request.
    pub(super) async fn call<R: Send + 'static>(
        &self,
        request: impl FnOnce(&mut T) -> R + Send + 'static,
    ) -> Result<R> {
        let (sender, response) = oneshot::channel();
        // As on a real network, the caller yields before the request is sent and before the response arrives.
        task::yield_now().await;
        let request: Request<T> = Box::new(move |table| drop(sender.send(request(table))));
        {
            let mut state = self.0.lock();
            if state.is_paused {
                state.pending.push(request);
            } else {
                request(&mut state.table);
            }
        }
        task::yield_now().await;
        response.await.map_err(|_| Error::new(ErrorKind::Unavailable, "the server was restarted"))
    }

    /// Accesses the state directly, bypassing the simulated network.
    pub(super) fn with_table<R>(&self, access: impl FnOnce(&mut T) -> R) -> R {
        access(&mut self.0.lock().table)
    }

    /// Pauses the server, which still accepts requests but doesn't execute them.
    pub(super) fn pause(&self) {
        self.0.lock().is_paused = true;
    }

    /// Resumes the server, and executes the requests that arrived during the pause.
    pub(super) fn resume(&self) {
        self.unpause(|state| {
            for request in mem::take(&mut state.pending) {
                request(&mut state.table);
            }
        });
    }

    /// Discards all pending requests, and calls `erase` to remove the data that doesn't survive the restart.
    pub(super) fn restart(&self, erase: impl FnOnce(&mut T)) {
        self.unpause(|state| {
            state.pending.clear();
            erase(&mut state.table);
        });
    }

    fn unpause(&self, change: impl FnOnce(&mut State<T>)) {
        let mut state = self.0.lock();
        state.is_paused = false;
        change(&mut state);
    }
}

impl<T> Clone for Inbox<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> fmt::Debug for Inbox<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").finish_non_exhaustive()
    }
}
