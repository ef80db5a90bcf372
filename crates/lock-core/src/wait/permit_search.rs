//! Shares the searches for a free permit between the concurrent callers of one locker.
//!
//! A search is most expensive when all permits are held, which is also when the most callers arrive. A caller therefore
//! only searches by itself if it is the only one. The others queue, and a background task searches for the oldest of
//! them. If it finds nothing, that also answers every caller that was queued before the search started.
//!
//! The *window* is the number of background searches that may run concurrently. It doubles with each permit that is
//! found, and drops to one when a search finds none.

use std::{
    collections::{HashMap, VecDeque, hash_map::Entry},
    pin::pin,
    sync::Arc,
};

use tokio::{
    runtime::Handle,
    sync::{oneshot, watch},
    task::coop::consume_budget,
    time::Instant,
};

use crate::{
    backend::permit_queue::Semaphore,
    error::Error,
    guard::LockGuard,
    key::Key,
    request::cleanups::{Cleanups, TaskCleanup},
    runtime::{background::background_runtime, priority::low_priority},
    util::mutex::Mutex,
    wait::pickup::{PICKUP_TIMEOUT, Pickup},
};

const INITIAL_WINDOW: usize = 4;
const MAX_WINDOW: usize = 64;

/// Why no permit was found, although some may be free.
#[derive(Clone)]
pub(crate) struct FindError {
    pub(crate) error: Error,
    /// Whether the servers of other permits have responded.
    pub(crate) is_partial: bool,
}

impl From<Error> for FindError {
    fn from(error: Error) -> Self {
        Self { error, is_partial: false }
    }
}

pub(crate) type Found<T = LockGuard> = Result<Option<T>, FindError>;

/// The locker on whose behalf the searches run.
pub(crate) trait Searcher: Clone + Send + Sync + 'static {
    fn searches(&self) -> &Searches;

    fn cleanups(&self) -> &Arc<Cleanups>;

    /// Returns a receiver that changes to `true` in `close`, which then waits until it is dropped.
    fn is_closed(&self) -> watch::Receiver<bool>;

    /// Acquires a permit if one is free. May give up after `deadline`.
    fn search(&self, semaphore: &Semaphore, deadline: Option<Instant>) -> impl Future<Output = Found> + Send;
}

/// The semaphores for which a locker has a search in progress, by name and count.
#[derive(Default)]
pub(crate) struct Searches(Mutex<HashMap<(Key, usize), Group>>);

/// The callers of one semaphore. While `queue` has callers, a background search is running or about to start.
#[derive(Default)]
struct Group {
    /// Whether a caller is searching by itself. No other caller waits for that search.
    has_lone_caller: bool,
    running: usize,
    window: usize,
    /// The callers that have no search of their own, oldest first, each with its number in the order of arrival.
    queue: VecDeque<(u64, Caller)>,
    arrivals: u64,
    /// No queued caller has a later deadline.
    deadline: Option<Instant>,
}

/// A queued caller. If this is dropped, the caller searches by itself.
struct Caller {
    answer: oneshot::Sender<Found<Pickup>>,
    _cleanup: TaskCleanup,
}

/// Like [`Searcher::search`], but shares the work with concurrent callers.
pub(crate) async fn find(
    searcher: &impl Searcher,
    semaphore: &Semaphore,
    deadline: Option<Instant>,
) -> Found {
    let searches = searcher.searches();
    let lone_caller = searches.enter_alone(semaphore);
    if lone_caller.is_none() {
        let runtime = background_runtime()?;
        let ((sender, answer), cleanup) = (oneshot::channel(), TaskCleanup::default());
        let caller = Caller { answer: sender, _cleanup: Arc::clone(&cleanup) };
        searches.with_group(semaphore, |group| group.enqueue(caller, deadline));
        start_searches(searcher, semaphore, &runtime);
        if let Ok(found) = searcher.cleanups().await_task(&semaphore.wait_key(), cleanup, answer).await {
            let Some(pickup) = found? else { return Ok(None) };
            if let Some(guard) = pickup.take() {
                return Ok(Some(guard));
            }
        }
    }
    // Boxed to keep the futures of queued callers small.
    Box::pin(searcher.search(semaphore, deadline)).await
}

/// Starts searches for the queued callers until the window is full.
fn start_searches(searcher: &impl Searcher, semaphore: &Semaphore, runtime: &Handle) {
    let next = |group: &mut Group| Some((group.start_search()?, group.arrivals, group.deadline));
    while let Some((caller, arrivals, deadline)) = searcher.searches().with_group(semaphore, next) {
        let mut is_closed = searcher.is_closed();
        let search =
            Search { searcher: searcher.clone(), semaphore: semaphore.clone(), arrivals, is_running: true };
        runtime.spawn(low_priority(async move {
            tokio::select! {
                biased;
                _ = is_closed.wait_for(|is_closed| *is_closed) => {}
                () = search.run(caller, deadline) => {}
            }
        }));
    }
}

impl Searches {
    fn enter_alone<'a>(&'a self, semaphore: &'a Semaphore) -> Option<LoneCaller<'a>> {
        self.with_group(semaphore, |group| {
            group.is_idle().then(|| {
                group.has_lone_caller = true;
                LoneCaller(self, semaphore)
            })
        })
    }

    /// Calls `f` with the group of `semaphore`, which is only stored while it isn't idle.
    fn with_group<T>(&self, semaphore: &Semaphore, f: impl FnOnce(&mut Group) -> T) -> T {
        let mut groups = self.0.lock();
        let mut group = match groups.entry((semaphore.name().clone(), semaphore.count())) {
            Entry::Occupied(group) => group,
            Entry::Vacant(entry) => entry.insert_entry(Group { window: INITIAL_WINDOW, ..Group::default() }),
        };
        let result = f(group.get_mut());
        if group.get().is_idle() {
            group.remove();
        }
        result
    }
}

impl Group {
    fn is_idle(&self) -> bool {
        !self.has_lone_caller && self.running == 0 && self.queue.is_empty()
    }

    fn enqueue(&mut self, caller: Caller, deadline: Option<Instant>) {
        self.deadline =
            if self.queue.is_empty() { deadline } else { self.deadline.zip(deadline).map(|(a, b)| a.max(b)) };
        self.queue.push_back((self.arrivals, caller));
        self.arrivals += 1;
    }

    fn start_search(&mut self) -> Option<Caller> {
        if self.running >= self.window {
            return None;
        }
        self.pop(self.arrivals).inspect(|_| self.running += 1)
    }

    /// Removes the oldest caller that is still waiting, if it is among the first `arrivals`.
    fn pop(&mut self, arrivals: u64) -> Option<Caller> {
        while self.queue.front()?.0 < arrivals {
            let (_, caller) = self.queue.pop_front()?;
            if !caller.answer.is_closed() {
                return Some(caller);
            }
        }
        None
    }

    /// Removes the callers that are among the first `arrivals`.
    fn pop_all(&mut self, arrivals: u64) -> Vec<Caller> {
        let count = self.queue.partition_point(|(number, _)| *number < arrivals);
        self.queue.drain(..count).map(|(_, caller)| caller).collect()
    }
}

struct LoneCaller<'a>(&'a Searches, &'a Semaphore);

impl Drop for LoneCaller<'_> {
    fn drop(&mut self) {
        self.0.with_group(self.1, |group| group.has_lone_caller = false);
    }
}

/// A background search.
struct Search<S: Searcher> {
    searcher: S,
    semaphore: Semaphore,
    /// The number of callers that arrived before the search started. It must not refuse a later caller, which may have
    /// released a permit in the meantime.
    arrivals: u64,
    /// Whether the search counts toward the window.
    is_running: bool,
}

impl<S: Searcher> Search<S> {
    async fn run(mut self, caller: Caller, deadline: Option<Instant>) {
        let Some((caller, found)) = self.search_for(caller, deadline).await else {
            return self.finish(|_| ());
        };
        let miss: Result<(), FindError> = match found {
            Ok(Some(guard)) => {
                // One search more than there are permits is enough to find them all held.
                let max_window = self.semaphore.count().saturating_add(1).min(MAX_WINDOW);
                self.finish(|group| group.window = (group.window * 2).min(max_window));
                let send = |pickup| drop(caller.answer.send(Ok(Some(pickup))));
                return Pickup::offer(guard, PICKUP_TIMEOUT, send).await;
            }
            miss => miss.map(drop),
        };
        let arrivals = self.arrivals;
        let others = self.finish(|group| {
            group.window = 1;
            group.pop_all(arrivals)
        });
        for caller in [caller].into_iter().chain(others) {
            let _ = caller.answer.send(miss.clone().map(|()| None));
            // Renewals run on the same thread.
            consume_budget().await;
        }
    }

    /// Searches for `caller`, or for the next caller if that one is cancelled. Returns `None` if no caller is left.
    async fn search_for(&self, mut caller: Caller, deadline: Option<Instant>) -> Option<(Caller, Found)> {
        let mut search = pin!(self.searcher.search(&self.semaphore, deadline));
        loop {
            tokio::select! {
                biased;
                () = caller.answer.closed() => caller = self.with_group(|group| group.pop(self.arrivals))?,
                found = &mut search => return Some((caller, found)),
            }
        }
    }

    /// Calls `f`, and passes this search's place in the window on.
    fn finish<T>(&mut self, f: impl FnOnce(&mut Group) -> T) -> T {
        self.is_running = false;
        let result = self.with_group(|group| {
            group.running -= 1;
            f(group)
        });
        start_searches(&self.searcher, &self.semaphore, &Handle::current());
        result
    }

    fn with_group<T>(&self, f: impl FnOnce(&mut Group) -> T) -> T {
        self.searcher.searches().with_group(&self.semaphore, f)
    }
}

/// Lets the queued callers search by themselves after `close`, a panic or the shutdown of the runtime.
impl<S: Searcher> Drop for Search<S> {
    fn drop(&mut self) {
        if self.is_running {
            drop(self.with_group(|group| {
                group.running -= 1;
                group.pop_all(group.arrivals)
            }));
        }
    }
}
