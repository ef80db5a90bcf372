//! Keeps a call that doesn't wait from losing to its own locker's dropped guards and cancelled acquires.
//!
//! # How it works
//!
//! Whatever a caller leaves behind is removed in the background, so the caller's next attempt can overtake that cleanup
//! and find the key held. Each cleanup is therefore registered here, before the `drop` that causes it returns.
//!
//! An attempt is sent without waiting. Only if it is rejected, and a cleanup of its key was running when it started,
//! does it wait for the cleanup and try once more. A free key and an unresponsive server cause no further delay.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::{sync::watch, time};

use crate::{
    error::{Error, ErrorKind, Result},
    key::Key,
    runtime::background::check_runtime,
    util::mutex::Mutex,
};

/// The cleanups that are running for one locker.
#[derive(Debug, Default)]
pub struct Cleanups(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The cleanups by key and sequence number. The sender of each is dropped when it has finished.
    running: BTreeMap<(Key, u64), watch::Receiver<()>>,
    next_sequence: u64,
}

/// The keys whose cleanups can make an attempt fail.
#[derive(Clone, Copy, Debug)]
pub enum Keys<'a> {
    /// The key of a lock.
    One(&'a Key),
    /// The keys of the semaphore with this name, which are those of its permits and of its wait lists.
    OfSemaphore(&'a Key),
}

/// Counts as a running cleanup until it is dropped.
#[derive(Debug)]
pub struct RunningCleanup {
    cleanups: Arc<Cleanups>,
    id: (Key, u64),
    _finished: watch::Sender<()>,
}

/// Belongs to a task that works for a caller. The task must keep it until it has dropped everything else.
pub(crate) type TaskCleanup = Arc<OnceLock<RunningCleanup>>;

impl Cleanups {
    /// Registers a cleanup of `key`.
    #[must_use]
    pub fn begin(self: &Arc<Self>, key: &Key) -> RunningCleanup {
        let (sender, receiver) = watch::channel(());
        let mut state = self.0.lock();
        let id = (key.clone(), state.next_sequence);
        state.next_sequence += 1;
        state.running.insert(id.clone(), receiver);
        RunningCleanup { cleanups: Arc::clone(self), id, _finished: sender }
    }

    /// Awaits the `response` of a task. If that is cancelled, the rest of the task counts as a cleanup of `key`.
    pub(crate) async fn await_task<F: Future>(
        self: &Arc<Self>,
        key: &Key,
        task: TaskCleanup,
        response: F,
    ) -> F::Output {
        struct OnCancel<'a>(&'a Arc<Cleanups>, &'a Key, Option<TaskCleanup>);

        impl Drop for OnCancel<'_> {
            fn drop(&mut self) {
                if let Some(task) = &self.2 {
                    task.get_or_init(|| self.0.begin(self.1));
                }
            }
        }

        let mut on_cancel = OnCancel(self, key, Some(task));
        let output = response.await;
        on_cancel.2 = None;
        output
    }

    /// Runs `attempt`. If that returns `None`, and a cleanup may be the cause, runs it again after the cleanup.
    ///
    /// # Errors
    ///
    /// The error of `attempt`, or [`ErrorKind::Unavailable`] if the cleanup takes longer than `timeout`.
    pub async fn attempt<T, E: From<Error>, F: Future<Output = Result<Option<T>, E>>>(
        &self,
        keys: Keys<'_>,
        timeout: Option<Duration>,
        attempt: impl Fn() -> F,
    ) -> Result<Option<T>, E> {
        let is_cleaning_up = self.newest(keys, u64::MAX).is_some();
        match attempt().await {
            Ok(None) if is_cleaning_up => {}
            result => return result,
        }
        // Boxed because this is rare, and would otherwise enlarge the future of every attempt.
        Box::pin(self.wait(keys, timeout)).await?;
        attempt().await
    }

    /// Waits for the cleanups of `keys` that are running, and for those that they start.
    pub(crate) async fn wait(&self, keys: Keys<'_>, timeout: Option<Duration>) -> Result<()> {
        let wait = async {
            // A task whose caller has gone starts the cleanup of its claim just before it finishes. Waiting for all
            // later cleanups too would never end on a busy key.
            for _ in 0..2 {
                let next_sequence = self.0.lock().next_sequence;
                while let Some(mut cleanup) = self.newest(keys, next_sequence) {
                    let _ = cleanup.changed().await;
                }
            }
        };
        let Some(timeout) = timeout else {
            wait.await;
            return Ok(());
        };
        check_runtime()?;
        time::timeout(timeout, wait).await.map_err(|_| {
            let message = format!(
                "cannot tell whether another client holds the lock, because the server has not confirmed this \
                 locker's own release within {timeout:?}; try again"
            );
            let (Keys::One(key) | Keys::OfSemaphore(key)) = keys;
            Error::new(ErrorKind::Unavailable, message).without_effect().with_key(key)
        })
    }

    /// Returns a cleanup of `keys` whose sequence number is less than `before`. Of one key, that is the newest.
    fn newest(&self, keys: Keys<'_>, before: u64) -> Option<watch::Receiver<()>> {
        let state = self.0.lock();
        if state.running.is_empty() {
            return None;
        }
        let (first, last) = match keys {
            Keys::One(key) => ((key.clone(), 0), (key.clone(), before)),
            Keys::OfSemaphore(name) => {
                // All of these keys start with the name and `#`, and the next character in ASCII is `$`.
                let bound = |suffix: char| Some((Key::new(&format!("{}{suffix}", name.as_str())).ok()?, 0));
                (bound('#')?, bound('$')?)
            }
        };
        let mut cleanups = state.running.range(first..last);
        cleanups.rfind(|((_, sequence), _)| *sequence < before).map(|(_, cleanup)| cleanup.clone())
    }
}

impl Drop for RunningCleanup {
    fn drop(&mut self) {
        self.cleanups.0.lock().running.remove(&self.id);
    }
}
