//! Local wait lists. The waiters of one locker for one key queue behind a contender, which is a task that acquires the
//! key on their behalf.
//!
//! # How it works
//!
//! If a key has no wait list and no other caller, the caller sends its own request, as the [`First`]. Every other
//! caller joins the wait list immediately. If the first caller finds the key held, it joins at the front. The waiter
//! that creates a list also spawns its [`Contender`], which acquires the key repeatedly until the list is empty. It
//! offers each guard to the waiter at the front, and then to all waiters. In a relay (`lease/relay.rs`), the previous
//! holder starts the offer.
//!
//! Waiters that don't take an offer may no longer be polled, so they leave the list. If they were only slow, they
//! return to their old positions. One offer only wakes a limited number of waiters: waking a long backlog would delay
//! the application's runtime so much that the next offer would time out too.
//!
//! All races on a wait list are resolved under the `lists` mutex:
//!
//! - A waiter either joins a list or creates one. A contender only removes its list if it is empty, or else fails all
//!   of its waiters. A waiter is therefore never left in a list that has no contender.
//! - A waiter takes an offered guard and leaves the list in one step, so only one waiter gets each guard.
//! - The `changed` pointer identifies a list, so a contender whose list was removed never touches a later list for the
//!   same key.
//!
//! The waiters of a [`Group`] can move to the list of another key. They all move in one step, and keep their positions.
//! The oldest of them can also stay in up to two earlier lists, so that those contenders keep their positions on the
//! servers. Such a waiter takes the first offer from any of its lists, and then leaves all of them.
//!
//! A contender whose list is empty may still have a claim or a guard, so it counts as a [cleanup](Cleanups) until it is
//! dropped or gets another waiter.
//!
//! A notification only means that the state should be checked again. [`Notify`] stores one for a task that isn't
//! waiting yet, so it can't be lost between a check and the following wait.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap, hash_map::Entry},
    iter, mem,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::{runtime::Handle, sync::Notify, time};

use crate::{
    claim::OwnerId,
    error::{Error, Result},
    guard::LockGuard,
    key::Key,
    request::cleanups::{Cleanups, RunningCleanup},
    runtime::{background::runtime_ended, priority::low_priority},
    util::mutex::Mutex,
};

/// How long a guard is offered to the first waiter, and then to all waiters, before the guard is released.
///
/// A future that is being polled takes the guard immediately, but one that was stored or leaked never does.
const OFFER_TIMEOUT: Duration = Duration::from_millis(500);

/// How many waiters are woken when an offer becomes open to all.
const MAX_WOKEN: usize = 256;

/// How long the waiters of a [`Group`] stay in a second earlier list before a newer one can replace it. This is enough
/// for its contender to acquire a free key from a slow server.
const MIN_STAY: Duration = Duration::from_secs(5);

/// One wait list for each key that has waiters.
///
/// A thousand waiters put no more load on the servers than one. A waiter never depends on another waiter's future being
/// polled, because the contender is a task, and a guard that is not taken goes to another waiter.
#[derive(Debug, Default)]
pub struct LocalWaiters {
    lists: Mutex<HashMap<Key, WaitList>>,
    /// The keys for which a first caller sends its own request.
    first_callers: Mutex<HashMap<Key, FirstState>>,
    arrivals: AtomicU64,
    cleanups: Arc<Cleanups>,
}

#[derive(Debug, Default)]
struct FirstState {
    /// Whether a wait list was created after the first caller arrived.
    is_overtaken: bool,
    /// The caller's claim, until the caller has read its response or the contender has revoked it.
    revocable: Option<OwnerId>,
}

/// Allows the first caller for a key to send its own request, until this value is dropped.
#[derive(Debug)]
pub struct First<'a> {
    waiters: &'a LocalWaiters,
    key: &'a Key,
    position: u64,
}

/// Waiters that move to another list together. Lock it after the lists.
#[derive(Debug, Default)]
pub(crate) struct Group(Mutex<GroupKeys>);

#[derive(Debug, Default)]
struct GroupKeys {
    /// The key of the waiters, if they have moved.
    current: Option<Key>,
    /// The keys of the lists in which some of them have stayed too, oldest first, and since when.
    earlier: Vec<(Key, Instant)>,
}

#[derive(Debug)]
struct WaitList {
    /// The waiters by [position](Registration::position).
    waiters: BTreeMap<u64, Arc<Waiter>>,
    offer: Option<Offer>,
    /// Notifies the contender when a waiter leaves the list or takes the guard.
    changed: Arc<Notify>,
    /// Whether the contender wants to be notified of every new waiter.
    reports_arrivals: bool,
    /// Shared with the contender, and set when the last waiter leaves.
    cleanup: Arc<Mutex<Option<RunningCleanup>>>,
}

#[derive(Debug)]
struct Offer {
    guard: LockGuard,
    is_open_to_all: bool,
}

/// A waiting caller. If it is woken without a failure and is no longer in the list, it has missed an offer and rejoins.
#[derive(Debug, Default)]
struct Waiter {
    wakeup: Notify,
    failure: OnceLock<Error>,
    group: Option<Arc<Group>>,
}

impl LocalWaiters {
    /// Creates wait lists whose contenders register in `cleanups`.
    #[must_use]
    pub fn new(cleanups: &Arc<Cleanups>) -> Arc<Self> {
        Arc::new(Self { cleanups: Arc::clone(cleanups), ..Self::default() })
    }

    /// Returns permission to send a request if this is the first caller for `key`. All other callers must
    /// [`wait`](Self::wait). Otherwise concurrent callers would all join the servers' queue, only to leave it again.
    ///
    /// If the key is held, pass the [`First`] to `wait` instead of dropping it. Otherwise a later caller could become
    /// first before this one has joined the wait list, and would overtake it.
    pub fn come_first<'a>(&'a self, key: &'a Key) -> Option<First<'a>> {
        let lists = self.lists.lock();
        match self.first_callers.lock().entry(key.clone()) {
            Entry::Vacant(entry) if !lists.contains_key(key) => entry.insert(FirstState::default()),
            _ => return None,
        };
        Some(First { waiters: self, key, position: self.next_position() })
    }

    fn next_position(&self) -> u64 {
        self.arrivals.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns whether any caller is waiting for `key`.
    pub(crate) fn has_waiters(&self, key: &Key) -> bool {
        self.lists.lock().contains_key(key)
    }

    /// Returns whether a caller is waiting for `key`, and no guard is on offer.
    pub(crate) fn needs_offer(&self, key: &Key) -> bool {
        self.lists.lock().get(key).is_some_and(|list| list.offer.is_none() && !list.waiters.is_empty())
    }

    /// Offers `guard` to the first waiter for `key`, or returns it if there is no [need](Self::needs_offer). The
    /// contender must eventually call [`Contender::finish_offer`], in case that waiter doesn't take it.
    ///
    /// The returned function wakes the waiter. Call it outside of any mutex, because a waker may use the locker.
    pub(crate) fn start_offer(
        &self,
        key: &Key,
        guard: LockGuard,
    ) -> Result<impl FnOnce() + use<>, LockGuard> {
        let mut lists = self.lists.lock();
        let Some(list) = lists.get_mut(key).filter(|list| list.offer.is_none()) else { return Err(guard) };
        let Some(waiter) = list.waiters.values().next().cloned() else { return Err(guard) };
        list.offer = Some(Offer { guard, is_open_to_all: false });
        Ok(move || waiter.wakeup.notify_one())
    }

    /// Joins the wait list for `key`, and waits for a guard.
    ///
    /// If the list is new, the future that `contend` returns is spawned in `runtime`. In `first_attempt`, the first
    /// caller passes its [`First`] and the result of its own request, which is forwarded to `contend`.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Dropping the future removes the waiter from the list.
    pub fn wait<T, F>(
        self: &Arc<Self>,
        key: &Key,
        runtime: &Handle,
        first_attempt: Option<(First<'_>, T)>,
        contend: impl Fn(Contender, Option<T>) -> F,
    ) -> impl Future<Output = Result<LockGuard>>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.wait_in(None, key, runtime, first_attempt, contend)
    }

    /// Like [`wait`](Self::wait). If `group` has moved, its key applies instead of `key`.
    pub(crate) async fn wait_in<T, F>(
        self: &Arc<Self>,
        group: Option<&Arc<Group>>,
        key: &Key,
        runtime: &Handle,
        first_attempt: Option<(First<'_>, T)>,
        contend: impl Fn(Contender, Option<T>) -> F,
    ) -> Result<LockGuard>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (first, mut first_attempt) = first_attempt.unzip();
        let position = first.as_ref().map_or_else(|| self.next_position(), |first| first.position);
        let waiter = Arc::new(Waiter { group: group.cloned(), ..Waiter::default() });
        let registration = Registration { waiters: self, key, position, waiter };
        loop {
            let first_attempt = first_attempt.take();
            let contender = registration.enqueue(first_attempt.is_some());
            // If a list was created in the meantime, its contender may have consumed this caller's notification.
            let first_attempt = first_attempt.filter(|_| !first.as_ref().is_some_and(First::was_overtaken));
            match contender {
                Some(contender) => drop(runtime.spawn(low_priority(contend(contender, first_attempt)))),
                // The list's contender has its own position in the servers' queue, and would be stuck behind this
                // caller's position if that were kept.
                None => drop(first_attempt),
            }
            match registration.take_offer().inspect(|guard| _ = guard.restart_max_hold()) {
                Some(guard) if guard.is_held() => return Ok(guard),
                Some(_lost) => continue,
                None => {}
            }
            registration.waiter.wakeup.notified().await;
            if let Some(error) = registration.waiter.failure.get() {
                return Err(error.clone());
            }
        }
    }

    /// Moves the waiters of `group` from one list to another. If that list is new, the caller must run its contender.
    ///
    /// `may_stay` returns how many of them may also stay in a list.
    pub(crate) fn move_group(
        self: &Arc<Self>,
        group: &Arc<Group>,
        from: &Key,
        to: &Key,
        may_stay: impl Fn(&Key) -> usize,
    ) -> Option<Contender> {
        let mut lists = self.lists.lock();
        let mut keys = group.0.lock();
        keys.current = Some(to.clone());
        if from == to {
            return None;
        }
        let is_member = |waiter: &Waiter| waiter.group.as_ref().is_some_and(|own| Arc::ptr_eq(own, group));
        let mut moved: BTreeMap<u64, Arc<Waiter>> = BTreeMap::new();
        for (key, since) in mem::take(&mut keys.earlier).into_iter().chain([(from.clone(), Instant::now())]) {
            let Some(old) = lists.get_mut(&key) else { continue };
            let mut members: BTreeMap<u64, Arc<Waiter>>;
            (members, old.waiters) =
                mem::take(&mut old.waiters).into_iter().partition(|(_, waiter)| is_member(waiter));
            let staying = match keys.earlier.len() {
                // The oldest list has the best position on the servers.
                0 => may_stay(&key),
                // If its keys stay held, the waiters depend on a newer list that lasts for long enough.
                1 if since.elapsed() < MIN_STAY => may_stay(&key),
                _ => 0,
            };
            old.waiters.extend(members.iter().take(staying).map(|(at, waiter)| (*at, Arc::clone(waiter))));
            self.report_departure(&key, old);
            if staying > 0 && !members.is_empty() {
                keys.earlier.push((key, since));
            }
            moved.append(&mut members);
        }
        drop(keys);
        if moved.is_empty() {
            return None;
        }
        let Some(new) = lists.get_mut(to) else { return Some(self.create_list(&mut lists, to, moved)) };
        new.waiters.append(&mut moved);
        new.changed.notify_one();
        let cleanup = new.cleanup.lock().take();
        // Drop this outside the mutex, because it wakes other callers.
        drop((lists, cleanup));
        None
    }

    fn create_list(
        self: &Arc<Self>,
        lists: &mut HashMap<Key, WaitList>,
        key: &Key,
        waiters: BTreeMap<u64, Arc<Waiter>>,
    ) -> Contender {
        let (changed, cleanup) = (Arc::<Notify>::default(), Arc::default());
        let list = WaitList {
            waiters,
            offer: None,
            changed: Arc::clone(&changed),
            reports_arrivals: false,
            cleanup: Arc::clone(&cleanup),
        };
        lists.insert(key.clone(), list);
        Contender { waiters: Arc::clone(self), key: key.clone(), changed, _cleanup: cleanup }
    }

    fn report_departure(&self, key: &Key, list: &WaitList) {
        if list.waiters.is_empty() {
            list.cleanup.lock().get_or_insert_with(|| self.cleanups.begin(key));
        }
        list.changed.notify_one();
    }
}

impl First<'_> {
    /// Returns whether other callers created a wait list during this caller's request, perhaps while it wasn't polled.
    fn was_overtaken(&self) -> bool {
        self.waiters.first_callers.lock().get(self.key).is_some_and(|first| first.is_overtaken)
    }

    /// Sets the claim that [`Contender::revoke_first_if`] can revoke, and returns the previous one.
    pub(crate) fn replace_revocable(&self, owner: Option<OwnerId>) -> Option<OwnerId> {
        mem::replace(&mut self.waiters.first_callers.lock().get_mut(self.key)?.revocable, owner)
    }
}

impl Drop for First<'_> {
    fn drop(&mut self) {
        self.waiters.first_callers.lock().remove(self.key);
    }
}

/// A waiter's membership in a wait list. Dropping it removes the waiter.
struct Registration<'a> {
    waiters: &'a Arc<LocalWaiters>,
    key: &'a Key,
    /// A unique number that increases in order of arrival, across all lists.
    position: u64,
    waiter: Arc<Waiter>,
}

impl Registration<'_> {
    /// Returns the key of the waiter's list. It can change unless the lists are locked.
    fn key(&self) -> Cow<'_, Key> {
        let moved_to = self.waiter.group.as_ref().and_then(|group| group.0.lock().current.clone());
        moved_to.map_or(Cow::Borrowed(self.key), Cow::Owned)
    }

    /// Returns the keys of all lists that the waiter may be in.
    fn keys(&self) -> impl Iterator<Item = Cow<'_, Key>> {
        let earlier = self.waiter.group.as_ref().map(|group| group.0.lock().earlier.clone());
        earlier.into_iter().flatten().map(|(key, _)| Cow::Owned(key)).chain([self.key()])
    }

    /// Adds the waiter to the list, unless it is already there. Returns the contender if the list is new.
    fn enqueue(&self, is_first: bool) -> Option<Contender> {
        let mut lists = self.waiters.lists.lock();
        let key = self.key();
        if let Some(list) = lists.get_mut(&*key) {
            let has_joined = list.waiters.insert(self.position, Arc::clone(&self.waiter)).is_none();
            if has_joined && list.reports_arrivals {
                list.changed.notify_one();
            }
            let cleanup = list.cleanup.lock().take();
            // Drop this outside the mutex, because it wakes other callers.
            drop((lists, cleanup));
            return None;
        }
        if !is_first && let Some(first) = self.waiters.first_callers.lock().get_mut(&*key) {
            first.is_overtaken = true;
        }
        let waiters = BTreeMap::from([(self.position, Arc::clone(&self.waiter))]);
        Some(self.waiters.create_list(&mut lists, &key, waiters))
    }

    fn take_offer(&self) -> Option<LockGuard> {
        let mut lists = self.waiters.lists.lock();
        let offer = self.keys().find_map(|key| {
            let list = lists.get_mut(&*key)?;
            list.waiters.get(&self.position)?;
            let is_next = list.waiters.keys().next() == Some(&self.position);
            list.offer.take_if(|offer| offer.is_open_to_all || is_next)
        })?;
        self.leave(&mut lists);
        Some(offer.guard)
    }

    fn leave(&self, lists: &mut HashMap<Key, WaitList>) {
        for key in self.keys() {
            if let Some(list) = lists.get_mut(&*key)
                && list.waiters.remove(&self.position).is_some()
            {
                self.waiters.report_departure(&key, list);
            }
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.leave(&mut self.waiters.lists.lock());
    }
}

/// Acquires the key for the waiters in one wait list. Dropping it fails all remaining waiters, because nothing would
/// acquire the key for them.
#[derive(Debug)]
pub struct Contender {
    waiters: Arc<LocalWaiters>,
    key: Key,
    changed: Arc<Notify>,
    _cleanup: Arc<Mutex<Option<RunningCleanup>>>,
}

impl Contender {
    /// Returns the key to acquire.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    pub(crate) fn waiters(&self) -> &Arc<LocalWaiters> {
        &self.waiters
    }

    /// Calls `f` with this contender's wait list, unless that list has been removed.
    fn with_list<T>(&self, f: impl FnOnce(&mut WaitList) -> T) -> Option<T> {
        let mut lists = self.waiters.lists.lock();
        lists.get_mut(&self.key).filter(|list| Arc::ptr_eq(&list.changed, &self.changed)).map(f)
    }

    pub(crate) fn waiting(&self) -> usize {
        self.with_list(|list| list.waiters.len()).unwrap_or_default()
    }

    /// Revokes and returns the first caller's claim, if that caller hasn't read its response and `condition` holds.
    pub(crate) fn revoke_first_if(&self, condition: impl FnOnce(OwnerId) -> bool) -> Option<OwnerId> {
        let owner = self.waiters.first_callers.lock().get(&self.key)?.revocable?;
        if !condition(owner) {
            return None;
        }
        self.waiters.first_callers.lock().get_mut(&self.key)?.revocable.take_if(|current| *current == owner)
    }

    /// Makes [`changed`](Self::changed) also complete when a waiter arrives.
    pub(crate) fn report_arrivals(&self) {
        self.with_list(|list| list.reports_arrivals = true);
    }

    /// Completes when the number of waiters may have changed.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Waits until the wait list is empty.
    pub async fn deserted(&self) {
        while self.with_list(|list| list.waiters.is_empty()) == Some(false) {
            self.changed.notified().await;
        }
    }

    /// Removes the wait list if it is empty, and returns whether it is gone. The next waiter then creates a new list.
    pub fn finish(&self) -> bool {
        let mut lists = self.waiters.lists.lock();
        match lists.get(&self.key).filter(|list| Arc::ptr_eq(&list.changed, &self.changed)) {
            Some(list) if !list.waiters.is_empty() => false,
            Some(_) => lists.remove(&self.key).is_some(),
            None => true,
        }
    }

    /// Offers `guard` to the waiters, and releases the guard if no waiter takes it.
    pub async fn offer(&self, guard: LockGuard) {
        self.with_list(|list| list.offer = Some(Offer { guard, is_open_to_all: false }));
        self.finish_offer().await;
    }

    pub(crate) fn has_offer(&self) -> bool {
        self.with_list(|list| list.offer.is_some()).unwrap_or_default()
    }

    /// If a guard is on offer, waits until a waiter takes it, and releases it if none does.
    pub(crate) async fn finish_offer(&self) {
        for count in [1, MAX_WOKEN] {
            if time::timeout(OFFER_TIMEOUT, self.notify_until_taken(count)).await.is_ok() {
                break;
            }
            // Assume that a waiter that didn't take the offer is no longer polled, and remove it. It rejoins the list
            // if it is polled again.
            let skipped = self.with_list(|list| {
                list.offer.iter_mut().for_each(|offer| offer.is_open_to_all = true);
                iter::from_fn(|| list.waiters.pop_first()).take(count).collect::<Vec<_>>()
            });
            // Wake all removed waiters, because one may have moved up since the last wakeup and not seen the offer.
            skipped.iter().flatten().for_each(|(_, waiter)| waiter.wakeup.notify_one());
        }
        // If no waiter took the guard, drop it outside the mutex.
        drop(self.with_list(|list| list.offer.take()));
    }

    /// Wakes the first `count` waiters, and does so again after each change, until the guard is taken or the list is
    /// empty.
    async fn notify_until_taken(&self, count: usize) {
        let eligible = |list: &mut WaitList| -> Vec<_> {
            let count = if list.offer.is_some() { count } else { 0 };
            list.waiters.values().take(count).cloned().collect()
        };
        while let Some(waiters) = self.with_list(eligible).filter(|waiters| !waiters.is_empty()) {
            // Wake them outside the mutex, because a waker may use the locker.
            waiters.iter().for_each(|waiter| waiter.wakeup.notify_one());
            self.changed.notified().await;
        }
    }

    /// Removes the wait list, and fails all of its waiters with `error`.
    pub fn fail(self, error: &Error) {
        self.fail_all(error);
    }

    fn fail_all(&self, error: &Error) {
        let mut lists = self.waiters.lists.lock();
        if lists.get(&self.key).is_some_and(|list| Arc::ptr_eq(&list.changed, &self.changed)) {
            let list = lists.remove(&self.key);
            drop(lists);
            for waiter in list.into_iter().flat_map(|list| list.waiters.into_values()) {
                let _ = waiter.failure.set(error.clone());
                waiter.wakeup.notify_one();
            }
        }
    }
}

impl Drop for Contender {
    fn drop(&mut self) {
        // There are only waiters left if the contender's runtime has shut down or its task has panicked.
        self.fail_all(&runtime_ended());
    }
}
