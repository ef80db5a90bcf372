//! Waits for a held key, with file notifications where they are available, and by polling.

use std::{path::Path, sync::Arc, time::Duration};

use lock_core::{
    __private::{Contender, LocalWaiters},
    Key, LockGuard, Result,
    backend::background_runtime,
};
use tokio::{runtime::Handle, time};

use crate::{
    error::closed,
    store::{FileBackend, Files, gate::Gate, release::CHECK_INTERVAL},
    sys::{
        lock_file::{LockFile, Mode},
        notify::{Watch, Watcher},
    },
};

/// The first poll interval after a notification. Each further interval is twice as long.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The maximum poll interval while the waiter also receives notifications.
const MAX_WATCHED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum poll interval without notifications.
const MAX_UNWATCHED_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl FileBackend {
    /// Acquires `key`, and joins this locker's wait list if it is held.
    pub(super) async fn acquire_or_wait(&self, key: Key, mode: Mode) -> Result<LockGuard> {
        let waiters: &Arc<LocalWaiters> = if mode == Mode::Shared { &self.readers } else { &self.writers };
        let first = waiters.come_first(&key);
        let mut busy_file = None;
        // Readers don't compete with each other, so they don't have to keep their order.
        if first.is_some() || mode == Mode::Shared {
            match self.files.try_acquire(&key, mode, None)? {
                Ok(guard) => return Ok(guard),
                Err(file) => busy_file = first.map(|first| (first, file)),
            }
        }
        let contend = |contender, busy_file| contend(Arc::clone(&self.files), mode, contender, busy_file);
        // This is boxed because waiting is rare, and its state would enlarge the future of every acquire.
        Box::pin(waiters.wait(&key, self.runtime()?, busy_file, contend)).await
    }

    fn runtime(&self) -> Result<&Handle> {
        if let Some(runtime) = self.runtime.get() {
            return Ok(runtime);
        }
        let runtime = background_runtime()?;
        Ok(self.runtime.get_or_init(|| runtime))
    }
}

/// Acquires the key for each waiter in the wait list, until the list is empty.
async fn contend(files: Arc<Files>, mode: Mode, contender: Contender, mut busy_file: Option<LockFile>) {
    let mut is_closed = files.closed.subscribe();
    while !contender.finish() {
        let result = tokio::select! {
            biased;
            result = files.wait(contender.key(), mode, busy_file.take()) => result,
            _ = is_closed.wait_for(|closed| *closed) => Err(closed()),
            () = contender.deserted() => continue,
        };
        match result {
            Ok(guard) => contender.offer(guard).await,
            Err(error) => {
                let error = error.with_key(contender.key());
                return contender.fail(&error);
            }
        }
    }
}

impl Files {
    /// Waits until it has acquired `key`. `busy_file` is the open file from an earlier attempt.
    ///
    /// When a holder is killed, the kernel reports that the file was closed *before* it removes the lock. A notified
    /// waiter may therefore find the key still locked, and gets no second notification. So it retries after 1 ms, and
    /// doubles the interval each time. One of the first two attempts usually succeeds, but on a busy machine the kernel
    /// can be delayed between the two steps.
    ///
    /// Polling continues once per second, because a release causes no notification while a forked child still has the
    /// descriptor.
    async fn wait(&self, key: &Key, mode: Mode, mut busy_file: Option<LockFile>) -> Result<LockGuard> {
        let mut watched = None;
        let mut interval = MIN_POLL_INTERVAL;
        // If this writer gives up, closing its lock file wakes the readers. By then, the gate has been dropped.
        let mut gate: Option<Gate> = (mode == Mode::Exclusive).then(|| Gate::of(&self.path_of(key)));
        loop {
            let file = match self.try_acquire(key, mode, busy_file.take())? {
                Ok(guard) => {
                    if self.has_recovery_pause && self.deleted.contains_unexpired(key) {
                        // The holder of the old file needs time to notice. The guard keeps other clients out meanwhile.
                        time::sleep(2 * CHECK_INTERVAL).await;
                    }
                    return Ok(guard);
                }
                Err(file) => file,
            };
            // The file stays open between attempts, because closing it would notify all waiters, including this one.
            let file = busy_file.insert(file);
            if let Some(Err(error)) = gate.as_mut().map(Gate::close) {
                tracing::debug!(%error, "cannot stop new readers while waiting for the lock");
            }
            if watched.as_ref().is_none_or(|(identity, _)| *identity != file.identity()) {
                // Retry immediately, because the key may have been released before the watch started.
                watched = Some((file.identity(), self.watch(file.path())));
                continue;
            }
            let watch = watched.as_ref().and_then(|(_, watch)| watch.as_ref());
            let max_interval =
                if watch.is_some() { MAX_WATCHED_POLL_INTERVAL } else { MAX_UNWATCHED_POLL_INTERVAL };
            interval = match watch {
                Some(watch) if time::timeout(interval, watch.closed()).await.is_ok() => MIN_POLL_INTERVAL,
                Some(_) => max_interval.min(2 * interval),
                None => {
                    time::sleep(interval).await;
                    max_interval.min(2 * interval)
                }
            };
        }
    }

    /// Watches the file at `path`. Returns `None` if notifications are unsupported or a system limit has been reached,
    /// in which case waiters poll.
    fn watch(&self, path: &Path) -> Option<Watch> {
        let watcher = self.watcher.get_or_init(|| {
            Watcher::start()
                .inspect_err(|error| tracing::debug!(%error, "no release notifications; waiters will poll"))
                .ok()
        });
        watcher.as_ref()?.watch(path).ok()
    }
}

#[cfg(test)]
mod tests {
    use lock_core::{Options, backend::WaitingBackend};

    use super::*;

    #[tokio::test]
    async fn waiters_poll_if_notifications_are_unavailable() {
        let directory = tempfile::tempdir().unwrap();
        let holder = FileBackend::new(directory.path(), &Options::default(), None).unwrap();
        let waiter = FileBackend::new(directory.path(), &Options::default(), None).unwrap();
        assert!(waiter.files.watcher.set(None).is_ok(), "the watcher has not been started");
        let key = Key::new("orders/42").unwrap();
        for _ in 0..5 {
            let guard = holder.try_now(&key, Mode::Exclusive).unwrap().expect("the key is free");
            let release = async {
                // why: the waiter must first poll while the key is still held
                time::sleep(3 * MAX_UNWATCHED_POLL_INTERVAL).await;
                drop(guard);
            };
            let acquire = async { tokio::join!(waiter.lock(key.clone()), release).0 };
            let result = time::timeout(Duration::from_secs(20), acquire).await;
            drop(result.expect("the waiter polls").unwrap());
        }
    }
}
