//! The backend. The first attempt runs on the caller's thread, and a background task waits for each contended key.
//!
//! File locks have no lease, so there is nothing to renew.

pub(crate) mod gate;
pub(crate) mod hold;
pub(crate) mod readers;
pub(crate) mod run_history;

use std::{
    borrow::Cow,
    env, fmt,
    path::{Path, PathBuf},
    process,
    sync::{Arc, OnceLock},
    time::Duration,
};

use lock_core::{
    Capabilities, Error, ErrorKind, FencingToken, Identity, Key, LockGuard, Options, Result, Scope,
    TokenOrder, Waiting,
    backend::{Backend, Contender, Inspector, LocalWaiters, WaitingBackend, background_runtime},
};
use tokio::{runtime::Handle, sync::watch, time};

use crate::{
    error::io_error,
    protocol::{
        names::{self, file_name},
        record::{Owner, State},
    },
    store::{gate::Gate, hold::FileHold},
    sys::{
        delegation::Principal,
        directory,
        lock_file::{LockFile, Mode},
        notify::{Watch, Watcher},
        ofd_locks,
    },
};

/// The first poll interval after a notification. Each further interval is twice as long.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The maximum poll interval while the waiter also receives notifications.
const MAX_WATCHED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum poll interval without notifications.
const MAX_UNWATCHED_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How many times a file can be replaced between opening and locking it, before we assume that another program keeps
/// deleting it.
const MAX_REPLACEMENTS: usize = 100;

/// The backend of a [`FileLocker`](crate::FileLocker).
pub struct FileBackend {
    files: Arc<Files>,
    writers: Arc<LocalWaiters>,
    readers: Arc<LocalWaiters>,
    /// The runtime for the waiters' tasks. It is set on first use if the locker was created outside a runtime.
    runtime: OnceLock<Handle>,
}

/// The state that callers share with the background tasks that wait for them.
struct Files {
    directory: PathBuf,
    owner: Owner,
    /// Whether `owner` describes this process, so that a forked child has to record its own ID instead.
    is_own_pid: bool,
    is_inspect_only: bool,
    /// The process on whose behalf locks are acquired, unless that is this process.
    principal: Option<Principal>,
    closed: watch::Sender<bool>,
    /// Created for the first waiter. Contains `None` if notifications are unavailable.
    watcher: OnceLock<Option<Watcher>>,
}

impl FileBackend {
    pub(crate) fn new(directory: &Path, options: &Options, principal: Option<Principal>) -> Result<Self> {
        let identity = options.identity().unwrap_or_else(|| {
            let program = env::args_os().next().unwrap_or_default();
            let program =
                Path::new(&program).file_name().map_or("unknown".into(), |name| name.to_string_lossy());
            options.clone().with_name(program).identity().expect("the name was just set")
        });
        let is_inspect_only = options.is_inspect_only();
        let files = Files {
            directory: if is_inspect_only {
                directory::find(directory)?
            } else {
                directory::prepare(directory)?
            },
            is_own_pid: identity.pid == process::id(),
            owner: Owner::new(identity),
            is_inspect_only,
            principal,
            closed: watch::Sender::new(false),
            watcher: OnceLock::new(),
        };
        let runtime = background_runtime().map_or_else(|_| OnceLock::new(), OnceLock::from);
        Ok(Self { files: Arc::new(files), writers: Arc::default(), readers: Arc::default(), runtime })
    }

    pub(crate) fn try_now(&self, key: &Key, mode: Mode) -> Result<Option<LockGuard>> {
        Ok(self.files.try_acquire(key, mode, None)?.ok())
    }

    async fn acquire(&self, key: Key, mode: Mode) -> Result<LockGuard> {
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

    pub(crate) fn path_of(&self, key: &Key) -> PathBuf {
        self.files.path_of(key)
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.files.directory
    }

    fn runtime(&self) -> Result<&Handle> {
        if let Some(runtime) = self.runtime.get() {
            return Ok(runtime);
        }
        let runtime = background_runtime()?;
        Ok(self.runtime.get_or_init(|| runtime))
    }
}

impl Files {
    fn path_of(&self, key: &Key) -> PathBuf {
        self.directory.join(file_name(key))
    }

    /// Acquires `key` if it is free. Otherwise returns the open file, which the next attempt can pass as `open_file`.
    /// That file is reused unless it has been deleted or replaced.
    fn try_acquire(
        &self,
        key: &Key,
        mode: Mode,
        open_file: Option<LockFile>,
    ) -> Result<Result<LockGuard, LockFile>> {
        if *self.closed.borrow() {
            return Err(closed());
        }
        if self.is_inspect_only {
            let message = "this locker cannot acquire locks, because it was created with `with_inspect_only`";
            return Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
        }
        self.open_and_lock(key, mode, open_file).map_err(|error| error.with_key(key))
    }

    fn open_and_lock(
        &self,
        key: &Key,
        mode: Mode,
        mut open_file: Option<LockFile>,
    ) -> Result<Result<LockGuard, LockFile>> {
        let path = self.path_of(key);
        for _ in 0..MAX_REPLACEMENTS {
            let file = open_file.take().map_or_else(|| LockFile::open(&path), Ok)?;
            let must_yield = mode == Mode::Shared && gate::is_closed(&path)?;
            let locked = !must_yield && file.lock(mode)?;
            // This must be checked after locking. If the file has been deleted since it was opened, other clients lock
            // a new file, and a lock on this one doesn't exclude them.
            if !file.is_at_path().map_err(|error| io_error(error, &path))? {
                continue;
            }
            if !locked {
                return Ok(Err(file));
            }
            let token = self.record_holder(&file, key, mode).inspect_err(|_| file.unlock())?;
            return Ok(Ok(LockGuard::new(Arc::new(FileHold::new(key.clone(), token, file, mode)))));
        }
        let message = format!(
            "{}: another process keeps deleting this lock file; find that process and stop it",
            path.display()
        );
        Err(Error::new(ErrorKind::UnsafeConfig, message).without_effect())
    }

    fn record_holder(&self, file: &LockFile, key: &Key, mode: Mode) -> Result<FencingToken> {
        if let Some(principal) = &self.principal {
            file.share(principal)?;
        }
        let owner = self.owner();
        let long_key = names::has_shortened_name(file.path()).then_some(key);
        if mode == Mode::Shared {
            return readers::record_holder(file, &owner, long_key);
        }
        let token = file.record_holder(State::Held, &owner, long_key)?;
        ofd_locks::publish(file.file(), ofd_locks::WRITER);
        Ok(token)
    }

    fn owner(&self) -> Cow<'_, Owner> {
        if !self.is_own_pid || self.owner.identity.pid == process::id() {
            return Cow::Borrowed(&self.owner);
        }
        let mut identity = self.owner.identity.clone();
        identity.pid = process::id();
        Cow::Owned(Owner::new(identity))
    }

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
                Ok(guard) => return Ok(guard),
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

fn closed() -> Error {
    Error::new(ErrorKind::Closed, "the locker was closed").without_effect()
}

impl fmt::Debug for FileBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileBackend").field("directory", &self.files.directory).finish_non_exhaustive()
    }
}

impl Backend for FileBackend {
    fn capabilities(&self) -> Capabilities {
        let has_notifications = cfg!(any(target_os = "linux", target_os = "android"));
        let waiting = if has_notifications { Waiting::Notified } else { Waiting::Polling };
        Capabilities::new(Scope::Machine, waiting, TokenOrder::ServerData).with_runs().with_shared_locks()
    }

    async fn try_lock(&self, key: Key) -> Result<Option<LockGuard>> {
        self.try_now(&key, Mode::Exclusive)
    }

    async fn try_lock_shared(&self, key: Key) -> Result<Option<LockGuard>> {
        self.try_now(&key, Mode::Shared)
    }

    async fn close(&self) {
        self.files.closed.send_replace(true);
    }

    async fn read_record(&self, key: &Key) -> Result<Option<String>> {
        run_history::read(&run_history::path_for(&self.path_of(key)))
    }

    fn inspect(&self) -> Option<Inspector<'_>> {
        Some(Inspector::new(self))
    }
}

impl WaitingBackend for FileBackend {
    fn lock(&self, key: Key) -> impl Future<Output = Result<LockGuard>> {
        self.acquire(key, Mode::Exclusive)
    }

    fn lock_shared(&self, key: Key) -> impl Future<Output = Result<LockGuard>> {
        self.acquire(key, Mode::Shared)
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

#[cfg(test)]
mod tests {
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
