//! The backend. The first attempt runs on the caller's thread, and a background task waits for each contended key.
//!
//! File locks have no lease, so there is nothing to renew.

mod acquire;
mod gate;
pub(crate) mod readers;
mod release;
mod run_history;
mod sweep;
mod wait;

use std::{
    env, fmt, future,
    path::{Path, PathBuf},
    process,
    sync::{Arc, OnceLock},
};

use lock_core::{
    __private::{Cleanups, ExpiringMap, Keys, LocalWaiters},
    Key, LockGuard, Options, Result,
    backend::{Backend, Inspector, RetryPolicy, WaitingBackend, background_runtime},
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
};
use tokio::{runtime::Handle, sync::watch};

use crate::{
    protocol::{names::file_name, record::Owner},
    store::sweep::Sweeper,
    sys::{
        cleaners::DirectoryLock, delegation::Principal, directory, lock_file::Mode, notify::Watcher,
        ofd_locks,
    },
};

pub(crate) const CAPABILITIES: Capabilities = Capabilities::new(
    Scope::Machine,
    if cfg!(any(target_os = "linux", target_os = "android")) { Waiting::Notified } else { Waiting::Polling },
    TokenOrder::ServerData,
)
.with_runs()
.with_shared_locks()
.with_listing_only();

/// The backend of a [`FileLocker`](crate::FileLocker).
pub struct FileBackend {
    files: Arc<Files>,
    writers: Arc<LocalWaiters>,
    readers: Arc<LocalWaiters>,
    cleanups: Arc<Cleanups>,
    retry_policy: RetryPolicy,
    /// The runtime for the waiters' tasks. It is set on first use if the locker was created outside a runtime.
    runtime: OnceLock<Handle>,
    /// The process that created the locker. Its tasks don't run in a forked child, which must not wait for them.
    pid: u32,
}

/// The state that callers share with the background tasks that wait for them.
struct Files {
    directory: PathBuf,
    directory_lock: Arc<DirectoryLock>,
    owner: Owner,
    /// Whether `owner` describes this process, so that a forked child has to record its own ID instead.
    is_own_pid: bool,
    is_inspect_only: bool,
    has_recovery_pause: bool,
    /// The keys whose files an attempt has just found deleted, other than by a sweep. Their holders may not know yet.
    deleted: ExpiringMap<Key, ()>,
    sweeper: Sweeper,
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
            directory_lock: Arc::default(),
            is_own_pid: identity.pid == process::id(),
            owner: Owner::new(identity),
            is_inspect_only,
            has_recovery_pause: options.has_recovery_pause(),
            deleted: ExpiringMap::default(),
            sweeper: Sweeper::new(),
            principal,
            closed: watch::Sender::new(false),
            watcher: OnceLock::new(),
        };
        let runtime = background_runtime().map_or_else(|_| OnceLock::new(), OnceLock::from);
        let cleanups = Arc::default();
        Ok(Self {
            files: Arc::new(files),
            writers: LocalWaiters::new(&cleanups),
            readers: LocalWaiters::new(&cleanups),
            cleanups,
            retry_policy: RetryPolicy::default(),
            runtime,
            pid: process::id(),
        })
    }

    pub(crate) fn try_now(&self, key: &Key, mode: Mode) -> Result<Option<LockGuard>> {
        let file = match self.files.try_acquire(key, mode, None)? {
            Ok(guard) => return Ok(Some(guard)),
            Err(file) => file,
        };
        // A sweep may have had the file locked, which must not make a free key look held.
        if ofd_locks::is_marked(file.file()) || !sweep::wait_for_removal(&self.files.directory) {
            return Ok(None);
        }
        Ok(self.files.try_acquire(key, mode, Some(file))?.ok())
    }

    /// Like [`try_now`](Self::try_now), but doesn't lose to the task of a cancelled waiter.
    async fn attempt(&self, key: &Key, mode: Mode) -> Result<Option<LockGuard>> {
        if self.pid != process::id() {
            return self.try_now(key, mode);
        }
        self.cleanups.attempt(Keys::One(key), None, || future::ready(self.try_now(key, mode))).await
    }

    pub(crate) fn path_of(&self, key: &Key) -> PathBuf {
        self.files.path_of(key)
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.files.directory
    }
}

impl Files {
    fn path_of(&self, key: &Key) -> PathBuf {
        self.directory.join(file_name(key))
    }
}

impl fmt::Debug for FileBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileBackend").field("directory", &self.files.directory).finish_non_exhaustive()
    }
}

impl Backend for FileBackend {
    fn capabilities(&self) -> Capabilities {
        CAPABILITIES
    }

    fn retry_policy(&self) -> &RetryPolicy {
        &self.retry_policy
    }

    async fn try_lock(&self, key: Key) -> Result<Option<LockGuard>> {
        self.attempt(&key, Mode::Exclusive).await
    }

    async fn try_lock_shared(&self, key: Key) -> Result<Option<LockGuard>> {
        self.attempt(&key, Mode::Shared).await
    }

    async fn close(&self) {
        self.files.closed.send_replace(true);
        // Each contender has a receiver. Once they are all gone, no gate of this locker stops readers.
        if self.pid == process::id() {
            self.files.closed.closed().await;
        }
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
        self.acquire_or_wait(key, Mode::Exclusive)
    }

    fn lock_shared(&self, key: Key) -> impl Future<Output = Result<LockGuard>> {
        self.acquire_or_wait(key, Mode::Shared)
    }
}
