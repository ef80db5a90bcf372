//! The background runtime, for work that must not depend on the application's threads.
//!
//! An application that holds a lock may keep all threads of its runtime busy for any length of time. Renewals, undos
//! and the releases of dropped guards therefore run in this crate's own runtime, on a dedicated thread. That thread
//! serves all lockers of the process, and sleeps while there is nothing to do. It also runs the tasks that wait for
//! keys, at a lower priority than renewals (see `priority.rs`).

use std::{
    cell::Cell,
    future, io, process,
    sync::{
        atomic::{AtomicU32, Ordering},
        mpsc,
    },
    thread,
};

use tokio::{
    runtime::{self, Handle, Runtime},
    task_local,
};

use crate::{
    error::{Error, ErrorKind, Result},
    runtime::priority,
    util::{mutex::Mutex, paused_time},
};

/// The background runtime, and the ID of the process that started its thread. A forked child has to start its own.
static SHARED_RUNTIME: Mutex<Option<(u32, Handle)>> = Mutex::new(None);

/// The same process ID, for the exit handler. In a forked child, the mutex may be locked forever.
static THREAD_PROCESS: AtomicU32 = AtomicU32::new(0);

thread_local! {
    static IS_BACKGROUND: Cell<bool> = const { Cell::new(false) };
}

task_local! {
    static BACKGROUND_OVERRIDE: Handle;
    static CALLER: Handle;
}

/// Fails outside of a tokio runtime, whose timers every request needs.
pub(crate) fn check_runtime() -> Result<()> {
    Handle::try_current().map(drop).map_err(|error| {
        let message = "a locker must be created and used inside a tokio runtime; in synchronous code, use \
                       `BlockingLocker`";
        Error::new(ErrorKind::Closed, message).with_source(error).without_effect()
    })
}

pub(crate) const RUNTIME_ENDED: &str = "the runtime that runs the locker's background tasks has shut down, or was \
                                        built without `enable_all`; keep it running, or create a new locker";

/// Returns the error for a request whose runtime has shut down.
#[must_use]
pub fn runtime_ended() -> Error {
    Error::new(ErrorKind::Closed, RUNTIME_ENDED).without_effect()
}

/// Returns the runtime in which a new locker should do its background work.
///
/// Unless [`with_background`] has chosen another one, this runtime has its own thread, so the application's threads
/// cannot delay it. The thread starts on first use and runs until the process exits.
///
/// # Errors
///
/// - [`ErrorKind::Closed`]: the caller is not in a tokio runtime, which every acquisition requires.
/// - [`ErrorKind::Unavailable`]: the operating system cannot start another thread.
pub fn background_runtime() -> Result<Handle> {
    check_runtime()?;
    if let Ok(runtime) = BACKGROUND_OVERRIDE.try_with(Handle::clone) {
        return Ok(runtime);
    }
    shared_runtime()
}

/// Returns whether the current thread is the one that drives [`shared_runtime`].
pub(crate) fn is_background_thread() -> bool {
    IS_BACKGROUND.get()
}

/// Returns whether this process has a background thread, and the caller is another thread. This never blocks.
pub(crate) fn can_wait_for_background_thread() -> bool {
    THREAD_PROCESS.load(Ordering::Relaxed) == process::id() && !is_background_thread()
}

/// Returns a runtime whose timers the caller can use, or `None` if the caller is already in a runtime.
#[must_use]
pub fn fallback_runtime() -> Option<Handle> {
    if Handle::try_current().is_ok() { None } else { shared_runtime().ok() }
}

/// Returns the runtime that all lockers of the process share, and starts its thread if necessary. The caller doesn't
/// have to be in a runtime.
pub(crate) fn shared_runtime() -> Result<Handle> {
    let mut shared = SHARED_RUNTIME.lock();
    match &*shared {
        Some((pid, handle)) if *pid == process::id() => Ok(handle.clone()),
        _ => {
            let handle = start(thread::Builder::new()).map_err(|error| {
                let message = "cannot start the background thread that renews locks";
                Error::new(ErrorKind::Unavailable, message).with_source(error).without_effect()
            })?;
            paused_time::enable_note();
            THREAD_PROCESS.store(process::id(), Ordering::Relaxed);
            *shared = Some((process::id(), handle.clone()));
            Ok(handle)
        }
    }
}

fn start(thread: thread::Builder) -> io::Result<Handle> {
    // Spawn the thread before building the runtime. Otherwise a failed spawn would make the caller drop the new
    // runtime, which is not allowed inside another runtime.
    let (sender, receiver) = mpsc::channel::<Runtime>();
    let drive = move || {
        IS_BACKGROUND.set(true);
        priority::enable_on_this_thread();
        receiver.recv().map(|runtime| runtime.block_on(future::pending::<()>()))
    };
    thread.name("lock-background".to_owned()).spawn(drive)?;
    // Tasks that other threads spawn or wake go through the global queue, which by default gets one poll in 31. A
    // renewal could be stuck there behind thousands of waiters. Draining that queue first is cheap, because polling a
    // waiter only moves it to the queue for low-priority tasks.
    let runtime = runtime::Builder::new_current_thread().global_queue_interval(1).enable_all().build()?;
    let handle = runtime.handle().clone();
    sender.send(runtime).expect("the thread is waiting for the runtime");
    Ok(handle)
}

/// Runs `work`. Lockers created inside `work` do their background work in `runtime` instead of on the shared background
/// thread.
///
/// Their locks then depend on `runtime`: while nothing drives it, nothing is renewed or released. A test can use this
/// to pause or stop a single holder, as if its process had been paused or killed. All tasks in `runtime` have the same
/// priority, so thousands of busy waiters can delay renewals there. Don't make [blocking calls](crate::BlockingLocker)
/// to such a locker from a thread that drives `runtime`.
///
/// # Cancel safety
///
/// The same as `work`.
pub async fn with_background<T>(runtime: Handle, work: impl Future<Output = T>) -> T {
    BACKGROUND_OVERRIDE.scope(runtime, work).await
}

/// Runs `work` in the current runtime. Lockers created inside `work` expect to be called from the runtime `caller`.
///
/// # Cancel safety
///
/// The same as `work`.
pub async fn for_callers_in<T>(caller: Handle, work: impl Future<Output = T>) -> T {
    CALLER.scope(caller, work).await
}

/// Returns the runtime from which a new locker will be called. Returns `None` if that is `background`, or if the caller
/// is not in a runtime.
///
/// A connection in that runtime saves each request a detour through another thread.
#[must_use]
pub fn caller_runtime(background: &Handle) -> Option<Handle> {
    let caller = CALLER.try_with(Handle::clone).ok().or_else(|| Handle::try_current().ok());
    caller.filter(|caller| caller.id() != background.id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failure_to_spawn_the_thread_is_an_error() {
        // No address space has room for such a stack.
        let too_large = thread::Builder::new().stack_size(1 << (usize::BITS - 2));
        start(too_large).unwrap_err();
    }
}
