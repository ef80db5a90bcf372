//! The backend: tries on the caller's own thread, and a task for each key that has waiters.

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
    error::failure,
    protocol::{
        names::{self, file_name},
        record::{Owner, State},
    },
    store::{gate::Gate, hold::FileHold},
    sys::{
        delegation::Principal,
        directory,
        lock_file::{LockFile, Mode},
        notify::{Notices, Watch},
        ofd_locks,
    },
};

/// The pause before a waiter looks again after a notice. Each further pause is twice as long.
const FIRST_LOOK: Duration = Duration::from_millis(1);

/// The longest pause between two looks if the system gives notices.
const WITH_NOTICES: Duration = Duration::from_secs(1);

/// The longest pause between two looks without notices.
const WITHOUT_NOTICES: Duration = Duration::from_millis(20);

/// How often a file may be replaced between opening and locking. Beyond that, some program must be deleting the files.
const REPLACED: usize = 100;

/// The backend of a [`FileLocker`](crate::FileLocker).
pub struct FileBackend {
    files: Arc<Files>,
    writers: Arc<LocalWaiters>,
    readers: Arc<LocalWaiters>,
    /// The runtime for the tasks of waiters. Not set yet if the locker was made outside a runtime.
    runtime: OnceLock<Handle>,
}

/// What callers share with the tasks that wait for them.
struct Files {
    directory: PathBuf,
    owner: Owner,
    /// Whether `owner` describes this process, so that a forked child has to record its own ID instead.
    is_own_pid: bool,
    is_inspect_only: bool,
    /// For whom the locks are, if not for this process.
    principal: Option<Principal>,
    closed: watch::Sender<bool>,
    /// Made for the first waiter; `None` if the system gives no notices.
    notices: OnceLock<Option<Notices>>,
}

impl FileBackend {
    pub(crate) fn new(directory: &Path, options: &Options, principal: Option<Principal>) -> Result<Self> {
        let identity: Identity = options.identity().unwrap_or_else(|| {
            let program = env::args_os().next().unwrap_or_default();
            let program =
                Path::new(&program).file_name().map_or("unknown".into(), |name| name.to_string_lossy());
            options.clone().with_name(program).identity().expect("the name was just set")
        });
        let is_inspect_only: bool = options.is_inspect_only();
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
            notices: OnceLock::new(),
        };
        let runtime = background_runtime().map_or_else(|_| OnceLock::new(), OnceLock::from);
        Ok(Self { files: Arc::new(files), writers: Arc::default(), readers: Arc::default(), runtime })
    }

    pub(crate) fn try_now(&self, key: &Key, mode: Mode) -> Result<Option<LockGuard>> {
        Ok(self.files.attempt(key, mode, None)?.ok())
    }

    async fn acquire(&self, key: Key, mode: Mode) -> Result<LockGuard> {
        let waiters: &Arc<LocalWaiters> = if mode == Mode::Shared { &self.readers } else { &self.writers };
        let (first, mut refused) = (waiters.come_first(&key), None);
        // Readers don't compete with each other, so they don't have to keep their order.
        if first.is_some() || mode == Mode::Shared {
            match self.files.attempt(&key, mode, None)? {
                Ok(guard) => return Ok(guard),
                Err(file) => refused = first.map(|first| (first, file)),
            }
        }
        let contend = |contender, refused| contend(Arc::clone(&self.files), mode, contender, refused);
        // Boxed: waiting is rare, and its state would enlarge the future of every acquire.
        Box::pin(waiters.wait(&key, self.runtime()?, refused, contend)).await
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

    /// Takes `key` if the key is free. Otherwise returns the open file, for the next attempt. The file that was
    /// `opened` before is used again if the file is still at its path.
    fn attempt(
        &self,
        key: &Key,
        mode: Mode,
        opened: Option<LockFile>,
    ) -> Result<Result<LockGuard, LockFile>> {
        if *self.closed.borrow() {
            return Err(closed());
        }
        if self.is_inspect_only {
            let message = "this locker cannot acquire locks, because it was created with `with_inspect_only`";
            return Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
        }
        self.attempt_open(key, mode, opened).map_err(|error| error.with_key(key))
    }

    fn attempt_open(
        &self,
        key: &Key,
        mode: Mode,
        mut opened: Option<LockFile>,
    ) -> Result<Result<LockGuard, LockFile>> {
        let path = self.path_of(key);
        for _ in 0..REPLACED {
            let file = opened.take().map_or_else(|| LockFile::open(&path), Ok)?;
            let must_yield: bool = mode == Mode::Shared && gate::is_closed(&path)?;
            let locked: bool = !must_yield && file.lock(mode)?;
            // Checked after the attempt to lock. Somebody may have cleaned the directory since the file was opened.
            // Then others lock another file, and the lock of this file means nothing.
            if !file.is_in_place().map_err(|error| failure(error, &path))? {
                continue;
            }
            if !locked {
                return Ok(Err(file));
            }
            let token = self.sign(&file, key, mode).inspect_err(|_| file.unlock())?;
            return Ok(Ok(LockGuard::new(Arc::new(FileHold::new(key.clone(), token, file, mode)))));
        }
        let message = format!(
            "{}: another process keeps deleting this lock file; find that process and stop it",
            path.display()
        );
        Err(Error::new(ErrorKind::UnsafeConfig, message).without_effect())
    }

    fn sign(&self, file: &LockFile, key: &Key, mode: Mode) -> Result<FencingToken> {
        if let Some(principal) = &self.principal {
            file.share(principal)?;
        }
        let (owner, long_key) = (self.owner(), names::lacks_key(file.path()).then_some(key));
        if mode == Mode::Shared {
            return readers::sign(file, &owner, long_key);
        }
        let token: FencingToken = file.sign(State::Held, &owner, long_key)?;
        ofd_locks::publish(file.file(), ofd_locks::WRITER);
        Ok(token)
    }

    fn owner(&self) -> Cow<'_, Owner> {
        if !self.is_own_pid || self.owner.identity.pid == process::id() {
            return Cow::Borrowed(&self.owner);
        }
        let mut identity: Identity = self.owner.identity.clone();
        identity.pid = process::id();
        Cow::Owned(Owner::new(identity))
    }

    /// Waits until `key` is held, beginning with the file that was found locked.
    ///
    /// If the holder was killed, the kernel tells of the close of the file *before* it removes the lock. So a waiter
    /// that looks at the notice may find the key still locked, and there is no second notice. The waiter therefore
    /// looks again after 1 ms, and then each time after twice as long. The first or the second look sees most ends of a
    /// killed holder. On a busy machine the kernel may be held up between the two steps, and a later look sees the end.
    /// The looks go on once per second, because no notice tells of a released lock whose descriptor a forked child
    /// still has.
    async fn wait(&self, key: &Key, mode: Mode, mut refused: Option<LockFile>) -> Result<LockGuard> {
        let (mut watched, mut pause) = (None, FIRST_LOOK);
        // If this writer gives up, closing its lock file wakes the readers. By then, the gate has been dropped.
        let mut gate: Option<Gate> = (mode == Mode::Exclusive).then(|| Gate::of(&self.path_of(key)));
        loop {
            let file = match self.attempt(key, mode, refused.take())? {
                Ok(guard) => return Ok(guard),
                Err(file) => file,
            };
            // The file stays open between looks: its close would be a notice to all waiters, including this waiter.
            let file = refused.insert(file);
            if let Some(Err(error)) = gate.as_mut().map(Gate::close) {
                tracing::debug!(%error, "cannot stop new readers while waiting for the lock");
            }
            if watched.as_ref().is_none_or(|(identity, _)| *identity != file.identity()) {
                // Look again, since the key may have been freed before the watch began.
                watched = Some((file.identity(), self.watch(file.path())));
                continue;
            }
            let watch = watched.as_ref().and_then(|(_, watch)| watch.as_ref());
            let longest = if watch.is_some() { WITH_NOTICES } else { WITHOUT_NOTICES };
            pause = match watch {
                Some(watch) if time::timeout(pause, watch.closed()).await.is_ok() => FIRST_LOOK,
                Some(_) => longest.min(2 * pause),
                None => {
                    time::sleep(pause).await;
                    longest.min(2 * pause)
                }
            };
        }
    }

    /// Watches the file at `path`. Returns `None` if the system gives no notices, or no more of them; then waiters
    /// poll.
    fn watch(&self, path: &Path) -> Option<Watch> {
        let notices = self.notices.get_or_init(|| {
            let started = Notices::start();
            started
                .inspect_err(|error| tracing::debug!(%error, "no release notifications; waiters will poll"))
                .ok()
        });
        notices.as_ref()?.watch(path).ok()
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
        let is_told = cfg!(any(target_os = "linux", target_os = "android"));
        let waiting = if is_told { Waiting::Notified } else { Waiting::Polling };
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
        run_history::read(&run_history::path_beside(&self.path_of(key)))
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

/// Acquires the key again and again for the waiters in line, until the line is empty.
async fn contend(files: Arc<Files>, mode: Mode, contender: Contender, mut refused: Option<LockFile>) {
    let mut is_closed = files.closed.subscribe();
    while !contender.finish() {
        let locked = tokio::select! {
            biased;
            locked = files.wait(contender.key(), mode, refused.take()) => locked,
            _ = is_closed.wait_for(|closed| *closed) => Err(closed()),
            () = contender.deserted() => continue,
        };
        match locked {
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
    async fn waiters_get_the_key_also_where_the_system_gives_no_notices() {
        let directory = tempfile::tempdir().unwrap();
        let holder = FileBackend::new(directory.path(), &Options::default(), None).unwrap();
        let waiter = FileBackend::new(directory.path(), &Options::default(), None).unwrap();
        assert!(waiter.files.notices.set(None).is_ok(), "nobody has waited yet");
        let key = Key::new("orders/42").unwrap();
        for _ in 0..5 {
            let guard = holder.try_now(&key, Mode::Exclusive).unwrap().expect("nobody holds it");
            let release = async {
                // why: the waiter is to look in vain before
                time::sleep(3 * WITHOUT_NOTICES).await;
                drop(guard);
            };
            let waits = async { tokio::join!(waiter.lock(key.clone()), release).0 };
            let waited = time::timeout(Duration::from_secs(20), waits).await;
            drop(waited.expect("it looks now and then").unwrap());
        }
    }
}
