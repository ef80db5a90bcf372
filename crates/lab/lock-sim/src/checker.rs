//! Who believes that they hold what, and what must never be.

pub(crate) mod offers;
pub(crate) mod readers;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    task::Waker,
};

use lock_core::{AnyLocker, LockGuard};
use tokio::sync::Notify;

use crate::{
    machine::{self, Clocks},
    network,
    trace::tell,
    verdict::{count, fail},
    workload::{Access, KEYS, PERMITS, Patience, Request},
};

thread_local! {
    static CHECKER: RefCell<Checker> = RefCell::default();
}

/// What the programs do, and what was found.
#[derive(Default)]
pub(crate) struct Checker {
    holds: BTreeMap<u64, Hold>,
    next: u64,
    newest: BTreeMap<&'static str, Newest>,
    /// The keys that a client considered held at the last check, and in which mode.
    held: BTreeMap<&'static str, Access>,
    /// What each worker is acquiring and [since when](ask), by process and number.
    pub(crate) requests: BTreeMap<(usize, u32), (Request, u64)>,
    /// For each key that readers hold, who is waiting for it.
    pub(crate) blocked_since: BTreeMap<&'static str, Blockage>,
    /// For each free permit, since when it has been offered to a ticket, in microseconds.
    pub(crate) offered_since: BTreeMap<&'static str, u64>,
    /// What each worker does, by process and number.
    pub(crate) busy: BTreeMap<(usize, u32), String>,
    /// For each key without a holder, since when somebody waits for it, in microseconds.
    pub(crate) free_since: BTreeMap<&'static str, u64>,
    /// For each process that waits for a key without a place at one Redis, since when.
    pub(crate) unplaced_since: BTreeMap<(usize, &'static str), u64>,
    /// The present locker of each process.
    pub(crate) lockers: BTreeMap<usize, AnyLocker>,
    /// How many milliseconds the present program is about to compute, and what ends its turn.
    pub(crate) computes: Option<u64>,
    pub(crate) root: Option<Waker>,
    /// For how many milliseconds the background of the present program is about to stand still.
    pub(crate) starves: Option<u64>,
    /// The processes that close their lockers.
    pub(crate) closing: BTreeSet<usize>,
    /// Asks the processes to shut down gracefully.
    pub(crate) shutdown: Arc<Notify>,
    /// When the last fault ended, in microseconds. Since then the programs do nothing unusual.
    pub(crate) calm_since: Option<u64>,
    /// Whether no program may begin anything.
    pub(crate) is_over: bool,
}

/// An uninterrupted wait for a key that readers hold.
#[derive(Clone, Copy)]
pub(crate) struct Blockage {
    blocked: Blocked,
    /// In microseconds.
    since: u64,
    /// The largest number of dead waiters in the queue that only a probe can remove.
    probes: u64,
}

/// Who is waiting for a key that readers hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blocked {
    /// A writer is waiting, so new readers must stay out.
    Writer,
    /// A reader is waiting although no writer wants the key, so it must be let in.
    Reader,
}

/// The largest tokens of a key so far.
#[derive(Default)]
struct Newest {
    exclusive: u64,
    any: u64,
}

struct Hold {
    key: &'static str,
    process: usize,
    guard: LockGuard,
    /// When it was [requested](ask), in microseconds.
    asked: u64,
    /// When it was acquired, in microseconds.
    since: u64,
    /// A server that has no vote for the hold, and since when, in microseconds.
    lacks: Option<(usize, u64)>,
}

impl Checker {
    /// Returns which process waits for what without a limit, once for each of its workers.
    fn waiters(&self) -> impl Iterator<Item = (usize, &Access)> {
        let waiting = self.requests.iter().filter(|(_, (request, _))| request.patience == Patience::Forever);
        waiting.map(|((process, _), (request, _))| (*process, &request.access))
    }
}

pub(crate) fn with<T>(act: impl FnOnce(&mut Checker) -> T) -> T {
    CHECKER.with_borrow_mut(act)
}

pub(crate) fn is_calm() -> bool {
    with(|checker| checker.calm_since.is_some())
}

/// Returns whether there has been no fault for so many milliseconds.
pub(crate) fn is_calm_for(time: u64) -> bool {
    let now = network::with(|network| network.now);
    with(|checker| checker.calm_since.is_some_and(|since| now - since > time * 1000))
}

/// Records a request, and returns since when its process has been waiting for the same access, in microseconds. The
/// callers of one locker share a position in the queue.
pub(crate) fn ask(worker: (usize, u32), request: Request) -> u64 {
    let now = network::with(|network| network.now);
    with(|checker| {
        let alike = checker
            .requests
            .iter()
            .find(|((process, _), (other, _))| *process == worker.0 && other.access == request.access);
        let since = alike.map_or(now, |(_, (_, since))| *since);
        checker.requests.insert(worker, (request, since));
        since
    })
}

/// Notes that a process has a guard now, and returns the number of the hold.
pub(crate) fn hold(key: &'static str, process: usize, guard: LockGuard, asked: u64) -> u64 {
    // Each look at a clock moves it, and must not depend on who reads the story.
    let (token, left) = (guard.fencing_token().get(), guard.remaining());
    let (is_shared, since): (bool, u64) = (guard.is_shared(), network::with(|network| network.now));
    let holds: &str = if is_shared { "shares" } else { "holds" };
    tell(|| format!("p{process} {holds} {key} with token {token}, for {left:?}"));
    count("holds");
    if is_shared {
        count("shared holds");
    } else if PERMITS.contains(&key) {
        count("permits");
    }
    network::with(|network| network.granted.push((network.now, token)));
    let (number, newest) = with(|checker| {
        checker.next += 1;
        checker.holds.insert(checker.next, Hold { key, process, guard, asked, since, lacks: None });
        let newest = checker.newest.entry(key).or_default();
        // Readers don't conflict with each other, so their tokens have no order.
        let before: u64 = if is_shared { newest.exclusive } else { newest.any };
        newest.any = newest.any.max(token);
        if !is_shared {
            newest.exclusive = newest.exclusive.max(token);
        }
        (checker.next, before)
    });
    if newest >= token && !network::with(|network| network.evictions.may_overlap(key, token)) {
        fail(format!("token: p{process} {holds} {key} with token {token} after one with {newest}"));
    }
    number
}

pub(crate) fn is_holder(process: usize) -> bool {
    with(|checker| checker.holds.values().any(|hold| hold.process == process))
}

/// Takes a hold back from the checker, to end it.
pub(crate) fn take(number: u64) -> Option<LockGuard> {
    let hold = with(|checker| checker.holds.remove(&number))?;
    let left = hold.guard.remaining();
    tell(|| format!("p{} lets go of {}, with {left:?} left", hold.process, hold.key));
    Some(hold.guard)
}

/// Takes all that a process has: its workers are gone.
pub(crate) fn take_all(process: usize) -> Vec<LockGuard> {
    with(|checker| {
        checker.busy.retain(|(other, _), _| *other != process);
        checker.requests.retain(|(other, _), _| *other != process);
        let own: Vec<_> = checker
            .holds
            .iter()
            .filter(|(_, hold)| hold.process == process)
            .map(|(number, _)| *number)
            .collect();
        own.iter().filter_map(|number| checker.holds.remove(number)).map(|hold| hold.guard).collect()
    })
}

/// Looks at all holds, each by the clock of its process.
pub(crate) fn look(clocks: &[Clocks]) {
    let found = with(|checker| {
        let mut holders = BTreeMap::<&str, &Hold>::new();
        checker.held.clear();
        checker.holds.values().find_map(|hold| {
            machine::set(clocks[hold.process]);
            let (left, token) = (hold.guard.remaining().as_millis() as u64, hold.guard.fencing_token().get());
            if left == 0 {
                return None;
            }
            let (process, key) = (hold.process, hold.key);
            let is_shared: bool = hold.guard.is_shared();
            let may_overlap = network::with(|network| network.evictions.may_overlap(key, token));
            if !may_overlap
                && let Some(other) =
                    holders.insert(key, hold).filter(|other| !(is_shared && other.guard.is_shared()))
            {
                let (others, token) = (other.guard.fencing_token().get(), token);
                return Some(format!(
                    "two holders of {key}: p{} with {others}, p{process} with {token}",
                    other.process
                ));
            }
            if !network::with(|network| network.evictions.contains(key, token)) {
                checker
                    .held
                    .insert(key, if is_shared { Access::Shared(key) } else { Access::Exclusive(key) });
            }
            let kept = network::with(|network| network.doubt(key, token, left))?;
            Some(format!(
                "belief: p{process} counts on {key} with token {token} for {left} ms; \
                 the servers have {kept}"
            ))
        })
    });
    if let Some(found) = found {
        fail(found);
    }
}

/// Looks whether a key is free for longer than `limit` microseconds while somebody waits for it.
pub(crate) fn look_for_waiters(limit: u64) {
    let now = network::with(|network| network.now);
    let waited_for: Vec<_> =
        with(|checker| checker.waiters().flat_map(|(_, access)| access.keys()).copied().collect());
    for key in KEYS.into_iter().chain(PERMITS) {
        let is_held = with(|checker| checker.held.contains_key(key));
        let is_free = waited_for.contains(&key) && !is_held && network::with(|network| network.is_free(key));
        let since = with(|checker| {
            if !is_free {
                checker.free_since.remove(key);
            }
            is_free.then(|| *checker.free_since.entry(key).or_insert(now))
        });
        if let Some(since) = since.filter(|since| now - since > limit) {
            let free = (now - since) / 1000;
            fail(format!("waiter: {key} is free for {free} ms, and nobody of those who wait gets it"));
        }
    }
}

/// Looks whether a process waits for longer than `limit` microseconds, and one Redis knows nothing of it. Others would
/// overtake it, and nobody tells it of its turn.
pub(crate) fn look_for_places(limit: u64) {
    let now = network::with(|network| network.now);
    with(|checker| {
        let waiters = checker.waiters().filter_map(|(process, access)| match *access {
            Access::Exclusive(key) | Access::Shared(key) => Some((process, key)),
            Access::Permit(_) => None,
        });
        let unplaced =
            waiters.filter(|(process, key)| !network::with(|network| network.knows(*process, key)));
        let since = |waiter| (waiter, checker.unplaced_since.get(&waiter).copied().unwrap_or(now));
        checker.unplaced_since = unplaced.map(since).collect();
        for ((process, key), since) in
            checker.unplaced_since.iter().filter(|(_, since)| now - **since > limit)
        {
            fail(format!(
                "place: p{process} waits for {key}, and has had no place for {} ms",
                (now - since) / 1000
            ));
        }
    });
}

/// Looks whether a hold on Redlock lacks the vote of a healthy server for longer than `limit` microseconds: it would be
/// lost with the next server that fails.
pub(crate) fn look_for_votes(clocks: &[Clocks], limit: u64) {
    let now = network::with(|network| network.now);
    with(|checker| {
        let Some(calm) = checker.calm_since else { return };
        for hold in checker.holds.values_mut() {
            machine::set(clocks[hold.process]);
            let is_held = hold.guard.is_held();
            let idle = network::with(|network| network.idle_voter(hold.key)).filter(|_| is_held);
            hold.lacks =
                idle.map(|idle| hold.lacks.filter(|(server, _)| *server == idle).unwrap_or((idle, now)));
            if let Some((server, _)) = hold.lacks.filter(|(_, since)| now - calm.max(*since) > limit) {
                fail(format!(
                    "votes: the hold of p{} on {} never gets that of s{server}",
                    hold.process, hold.key
                ));
            }
        }
    });
}
