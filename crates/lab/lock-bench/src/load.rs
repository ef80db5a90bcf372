//! Runs lock/unlock cycles in a closed loop, and records their timestamps.

use std::{
    collections::HashMap,
    future::Future,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::Result;
use lock_local::{LockGuard, Locker, lock_core::backend::WaitingBackend};
use parking_lot::Mutex;
use tokio::{
    task::{JoinSet, spawn_blocking, yield_now},
    time::timeout,
};

use crate::{
    clock,
    sample::{Record, Timing},
};

/// The maximum number of timings that a task records, so that a fast lock doesn't exhaust memory.
const MAX_TIMINGS: usize = 2_000_000;

/// The warm-up before a measurement lasts for the measurement's duration divided by this.
const WARM_UP_DIVISOR: u32 = 8;

/// Waiters give up this long after the end of the measurement. A thousand contenders would need minutes to get the
/// lock once each, and etcd's lock RPC has been seen to wait forever.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The interface of a benchmarked lock. Keys are `'static`, so each implementation can use its cheapest key type.
pub(crate) trait Lock: Send + Sync + 'static {
    type Held<'a>: Send
    where
        Self: 'a;

    fn acquire(&self, key: &'static str) -> impl Future<Output = Result<Self::Held<'_>>> + Send;

    /// Releases the lock, and waits for confirmation if the library supports that.
    fn release(&self, held: Self::Held<'_>) -> impl Future<Output = Result<()>> + Send;

    fn close(&self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// Our own locks, called through their public API.
impl<B: WaitingBackend> Lock for Locker<B> {
    type Held<'a> = LockGuard;

    async fn acquire(&self, key: &'static str) -> Result<LockGuard> {
        Ok(self.lock(key).await?)
    }

    async fn release(&self, held: Self::Held<'_>) -> Result<()> {
        Ok(held.release().await?)
    }

    async fn close(&self) {
        Locker::close(self).await;
    }
}

/// Which key a task locks in each cycle.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Keys {
    /// A key that was never used before, as with a lock per order.
    New,
    /// The task's own key.
    Reused,
    /// The one key for which all tasks compete.
    Contended,
}

/// The tasks of a run, and the keys that they lock.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    /// The number of tasks that repeatedly lock and unlock. They are spread evenly over the clients.
    pub(crate) tasks: usize,
    pub(crate) keys: Keys,
    /// How long a task holds the lock, unless it releases it immediately.
    pub(crate) hold: Option<Duration>,
    /// The number of cycles between two clock reads. This is 1 unless reading the clock costs as much as a lock.
    pub(crate) batch: u32,
    /// The index of the first key.
    pub(crate) first_key: usize,
    /// How much longer than usual the tasks run before the measurement starts.
    pub(crate) extra_warm_up: Duration,
}

/// Runs the tasks of `shape` for `duration`, and returns their timings. The first error cancels all tasks.
pub(crate) async fn drive<L: Lock>(clients: Vec<Arc<L>>, shape: Shape, duration: Duration) -> Result<Record> {
    let nanoseconds = |duration: Duration| duration.as_nanos() as u64;
    let start = clock::now() + nanoseconds(duration / WARM_UP_DIVISOR + shape.extra_warm_up);
    let end = start + nanoseconds(duration);
    // Use a thread, because tasks that never yield can starve the runtime's timers.
    let meter = thread::spawn(move || {
        thread::sleep(until(start));
        let before = clock::cpu();
        thread::sleep(until(end));
        clock::cpu().saturating_sub(before)
    });
    let mut tasks = JoinSet::new();
    for index in 0..shape.tasks {
        let client = Arc::clone(&clients[index % clients.len()]);
        tasks.spawn(run_task(client, keys_of(index, shape), shape, end));
    }
    let mut timings = Vec::with_capacity(shape.tasks);
    while let Some(result) = tasks.join_next().await {
        timings.push(result??);
    }
    let cpu = meter.join().expect("a thread that sleeps does not panic");
    Ok(Record { timings, start, end, cpu, batch: shape.batch, contended: shape.keys == Keys::Contended })
}

/// Returns a function that gives the task with this `index` its next key.
fn keys_of(index: usize, shape: Shape) -> impl FnMut() -> &'static str {
    let keys: Vec<&'static str> = match shape.keys {
        // Formatting a key takes as long as an in-process lock, which stores nothing about a released key anyway.
        Keys::New if shape.batch > 1 => (0..shape.batch).map(|_| new_key()).collect(),
        Keys::New => Vec::new(),
        Keys::Reused => vec![key_name(shape.first_key + index)],
        Keys::Contended => vec![key_name(shape.first_key)],
    };
    let mut next = 0;
    move || {
        next = if next + 1 < keys.len() { next + 1 } else { 0 };
        keys.get(next).copied().unwrap_or_else(new_key)
    }
}

/// Returns a key that this process has not used yet.
pub(crate) fn new_key() -> &'static str {
    static NEXT_ORDER: AtomicU64 = AtomicU64::new(10_000_000);
    format!("orders/{}", NEXT_ORDER.fetch_add(1, Ordering::Relaxed)).leak()
}

/// Returns the warm-up in which this many new lockers all subscribe and have a few turns.
pub(crate) fn warm_up_time(lockers: usize) -> Duration {
    Duration::from_millis(40) * lockers as u32
}

fn until(instant: u64) -> Duration {
    Duration::from_nanos(instant.saturating_sub(clock::now()))
}

/// Hides the type of `future`. Rust 1.88 otherwise fails to prove that its caller is `Send` (rust-lang/rust#100013).
fn as_send<T>(future: impl Future<Output = T> + Send) -> impl Future<Output = T> + Send {
    future
}

async fn run_task<L: Lock>(
    lock: Arc<L>,
    mut next_key: impl FnMut() -> &'static str,
    shape: Shape,
    end: u64,
) -> Result<Vec<Timing>> {
    let mut timings = Vec::new();
    let is_contended = shape.keys == Keys::Contended;
    loop {
        let key = next_key();
        let acquire_started = clock::now();
        if acquire_started >= end {
            return Ok(timings);
        }
        let mut held = if is_contended {
            let result = timeout(until(end) + DRAIN_TIMEOUT, lock.acquire(key)).await;
            let Ok(held) = result else { return Ok(timings) };
            held?
        } else {
            lock.acquire(key).await?
        };
        let acquired = clock::now();
        if let Some(hold) = shape.hold {
            // Tokio's timer would add up to a millisecond.
            spawn_blocking(move || thread::sleep(hold)).await?;
        } else if is_contended {
            // Let the other tasks on this thread join the queue. Otherwise a task that never waits keeps the thread.
            yield_now().await;
        }
        let release_started = if shape.batch == 1 { clock::now() } else { acquired };
        for _ in 1..shape.batch {
            as_send(lock.release(held)).await?;
            held = lock.acquire(next_key()).await?;
        }
        as_send(lock.release(held)).await?;
        if timings.len() < MAX_TIMINGS {
            timings.push(Timing { acquire_started, acquired, release_started, released: clock::now() });
        }
        if shape.batch > 1 {
            // A lock that never waits would starve the other tasks.
            yield_now().await;
        }
    }
}

/// Returns the interned name of the key with this index.
pub(crate) fn key_name(index: usize) -> &'static str {
    static NAMES: LazyLock<Mutex<HashMap<usize, &'static str>>> = LazyLock::new(Mutex::default);
    NAMES.lock().entry(index).or_insert_with(|| format!("key-{index}").leak())
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use lock_local::LocalLocker;

    use super::{Keys, Shape, drive};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_task_gets_the_lock() {
        let clients = vec![Arc::new((*LocalLocker::new()).clone())];
        for (keys, batch) in [(Keys::Contended, 1), (Keys::New, 64)] {
            let shape =
                Shape { tasks: 4, keys, hold: None, batch, first_key: 0, extra_warm_up: Duration::ZERO };
            let sample = drive(clients.clone(), shape, Duration::from_millis(50)).await.unwrap().sample();
            assert_eq!((sample.overlaps, sample.handoff.is_empty()), (0, keys == Keys::New));
            assert!(sample.cycles_per_task.iter().all(|cycles| *cycles > 0), "{:?}", sample.cycles_per_task);
        }
    }
}
