//! The waiters of one process for one key: they stand in line behind one contender, a task that acquires the key for
//! them.
//!
//! # How it works
//!
//! A caller that finds neither a line for its key nor another caller asks the servers itself, as [`First`]. Every other
//! caller stands in line at once, and a first caller that was refused joins at the head. The waiter that begins a line
//! also starts its [`Contender`]. This task acquires the key again and again, and offers each guard to the waiter at
//! the head, then to all, until the line is empty.
//!
//! All races about a line are decided under the mutex of `lines`:
//!
//! - A waiter joins a line or begins a new line. A contender ends its line only while the line is empty, or else fails
//!   all waiters in it. So no waiter stands in a line that nobody serves.
//! - A waiter takes an offered guard and leaves the line in one step, so each guard has one taker.
//! - `changed` identifies a line. A contender whose line has ended thus never touches the next line of the same key.
//!
//! Notices only say "look again". [`Notify`] keeps a notice for a task that does not wait yet, so no notice is lost
//! between a look and the wait that follows.

use std::{
    collections::{HashMap, VecDeque, hash_map::Entry},
    mem,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::{runtime::Handle, sync::Notify, time};

use crate::{
    backend::claim::OwnerId,
    error::{Error, Result},
    guard::LockGuard,
    key::Key,
    util::{mutex::Mutex, priority::low_priority, runtime::runtime_ended},
};

/// How long a guard is offered to the first waiter, and then to all waiters, before the guard is released.
///
/// A future that is polled takes the guard at once; a future that is stored or leaked never does.
const OFFER: Duration = Duration::from_millis(500);

/// The lines of waiters: each key that is waited for has a line.
///
/// A thousand waiters thus cost the servers no more than a single waiter. No waiter depends on another waiter's future
/// being polled: the contender is a task, and a guard that is not taken goes to another waiter.
#[derive(Debug, Default)]
pub struct LocalWaiters {
    lines: Mutex<HashMap<Key, Line>>,
    /// The keys for which a first caller sends its own request.
    asked_for: Mutex<HashMap<Key, FirstState>>,
}

#[derive(Debug, Default)]
struct FirstState {
    /// Whether a line was created after the first caller arrived.
    is_overtaken: bool,
    /// The caller's claim, until the caller has read its response or the contender has revoked it.
    revocable: Option<OwnerId>,
}

/// The right of a first caller to ask the servers itself, until this value is dropped.
#[derive(Debug)]
pub struct First<'a> {
    waiters: &'a LocalWaiters,
    key: &'a Key,
}

#[derive(Debug)]
struct Line {
    waiters: VecDeque<Arc<Waiter>>,
    offer: Option<Offer>,
    /// Tells the contender that a waiter came during an offer, left the line, or took the guard.
    changed: Arc<Notify>,
    /// Whether the contender wants to be notified of every new waiter.
    reports_arrivals: bool,
}

#[derive(Debug)]
struct Offer {
    guard: LockGuard,
    to_anyone: bool,
}

/// A waiting caller. A caller that is woken without a place in the line and without a failure has missed an offer, and
/// queues again.
#[derive(Debug, Default)]
struct Waiter {
    woken: Notify,
    failure: OnceLock<Error>,
}

impl LocalWaiters {
    /// Returns the right to ask the servers if the caller is the first to want `key`. Any other caller has to stand in
    /// line: otherwise all callers that come at once would ask the servers, and would have places in their queue to
    /// give up.
    ///
    /// A caller that is refused hands the right on to [`wait`](Self::wait). A later caller that came first before the
    /// refused one stands in line would be served before it.
    pub fn come_first<'a>(&'a self, key: &'a Key) -> Option<First<'a>> {
        let lines = self.lines.lock();
        match self.asked_for.lock().entry(key.clone()) {
            Entry::Vacant(free) if !lines.contains_key(key) => free.insert(FirstState::default()),
            _ => return None,
        };
        Some(First { waiters: self, key })
    }

    /// Returns whether any caller is waiting for `key`.
    pub(crate) fn has_line(&self, key: &Key) -> bool {
        self.lines.lock().contains_key(key)
    }

    /// Stands in line for `key`, and waits for a guard. If the line is new, `runtime` drives the contender's work,
    /// which `contend` begins. A caller that came first gives its right, and the refusal of its own try, which
    /// `contend` gets.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a dropped future leaves the line.
    pub async fn wait<T, F>(
        self: &Arc<Self>,
        key: &Key,
        runtime: &Handle,
        refused: Option<(First<'_>, T)>,
        contend: impl Fn(Contender, Option<T>) -> F,
    ) -> Result<LockGuard>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (first, mut refused) = refused.unzip();
        let place = Place { lines: self, key, waiter: Arc::default() };
        loop {
            let refused = refused.take();
            let contender = place.stand(refused.is_some());
            // The contender of a line that was made since may have heard of this caller's turn.
            let refused = refused.filter(|_| !first.as_ref().is_some_and(First::was_overtaken));
            match contender {
                Some(contender) => drop(runtime.spawn(low_priority(contend(contender, refused)))),
                // The contender of this line has its own place in the servers' queue, and would wait in vain behind a
                // place that this caller keeps.
                None => drop(refused),
            }
            place.waiter.woken.notified().await;
            if let Some(error) = place.waiter.failure.get() {
                return Err(error.clone());
            }
            if let Some(guard) = place.take_offer().filter(LockGuard::is_held) {
                return Ok(guard);
            }
        }
    }
}

impl First<'_> {
    /// Returns whether others have stood in line while this caller asked, and was perhaps not polled.
    fn was_overtaken(&self) -> bool {
        self.waiters.asked_for.lock().get(self.key).is_some_and(|first| first.is_overtaken)
    }

    /// Sets the claim that [`Contender::revoke_first_if`] can revoke, and returns the previous one.
    pub(crate) fn replace_revocable(&self, owner: Option<OwnerId>) -> Option<OwnerId> {
        mem::replace(&mut self.waiters.asked_for.lock().get_mut(self.key)?.revocable, owner)
    }
}

impl Drop for First<'_> {
    fn drop(&mut self) {
        self.waiters.asked_for.lock().remove(self.key);
    }
}

/// A waiter's place in the line, until this value is dropped.
struct Place<'a> {
    lines: &'a Arc<LocalWaiters>,
    key: &'a Key,
    waiter: Arc<Waiter>,
}

impl Place<'_> {
    /// Puts the waiter at the end of the line, or at the head if the waiter `came_first`, unless the waiter stands in
    /// the line already. Returns the contender if the line is new.
    fn stand(&self, came_first: bool) -> Option<Contender> {
        let mut lines = self.lines.lines.lock();
        if let Some(line) = lines.get_mut(self.key) {
            match line.position(&self.waiter) {
                Some(_) => {}
                None if came_first => line.waiters.push_front(Arc::clone(&self.waiter)),
                None => line.waiters.push_back(Arc::clone(&self.waiter)),
            }
            if line.offer.is_some() || line.reports_arrivals {
                // The contender may have to call this waiter too: the waiters called before are perhaps no longer
                // polled.
                line.changed.notify_one();
            }
            return None;
        }
        let (waiters, changed) = (VecDeque::from([Arc::clone(&self.waiter)]), Arc::<Notify>::default());
        if !came_first && let Some(first) = self.lines.asked_for.lock().get_mut(self.key) {
            first.is_overtaken = true;
        }
        lines.insert(
            self.key.clone(),
            Line { waiters, offer: None, changed: Arc::clone(&changed), reports_arrivals: false },
        );
        Some(Contender { lines: Arc::clone(self.lines), key: self.key.clone(), changed })
    }

    fn take_offer(&self) -> Option<LockGuard> {
        let mut lines = self.lines.lines.lock();
        let line = lines.get_mut(self.key)?;
        let position = line.position(&self.waiter)?;
        let offer = line.offer.take_if(|offer| offer.to_anyone || position == 0)?;
        line.waiters.remove(position);
        line.changed.notify_one();
        Some(offer.guard)
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        if let Some(line) = self.lines.lines.lock().get_mut(self.key)
            && let Some(position) = line.position(&self.waiter)
        {
            line.waiters.remove(position);
            line.changed.notify_one();
        }
    }
}

impl Line {
    fn called(&self, to_anyone: bool) -> usize {
        if to_anyone { self.waiters.len() } else { self.waiters.len().min(1) }
    }

    fn position(&self, waiter: &Arc<Waiter>) -> Option<usize> {
        self.waiters.iter().position(|other| Arc::ptr_eq(other, waiter))
    }
}

/// Acquires the key for the waiters of one line. Waiters that still stand in the line when the contender is dropped
/// fail, since nobody acquires the key for them any more.
#[derive(Debug)]
pub struct Contender {
    lines: Arc<LocalWaiters>,
    key: Key,
    changed: Arc<Notify>,
}

impl Contender {
    /// Returns the key to acquire.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Calls `at` with the contender's own line, unless that line has ended.
    fn look<T>(&self, at: impl FnOnce(&mut Line) -> T) -> Option<T> {
        let mut lines = self.lines.lines.lock();
        lines.get_mut(&self.key).filter(|line| Arc::ptr_eq(&line.changed, &self.changed)).map(at)
    }

    pub(crate) fn waiting(&self) -> usize {
        self.look(|line| line.waiters.len()).unwrap_or_default()
    }

    /// Revokes and returns the first caller's claim, if that caller hasn't read its response and `condition` holds.
    pub(crate) fn revoke_first_if(&self, condition: impl FnOnce(OwnerId) -> bool) -> Option<OwnerId> {
        let owner = self.lines.asked_for.lock().get(&self.key)?.revocable?;
        if !condition(owner) {
            return None;
        }
        self.lines.asked_for.lock().get_mut(&self.key)?.revocable.take_if(|current| *current == owner)
    }

    /// Makes [`changed`](Self::changed) also complete when a waiter arrives.
    pub(crate) fn report_arrivals(&self) {
        self.look(|line| line.reports_arrivals = true);
    }

    /// Completes when the number of waiters may have changed.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Resolves once the line is empty.
    pub async fn deserted(&self) {
        while self.look(|line| line.waiters.is_empty()) == Some(false) {
            self.changed.notified().await;
        }
    }

    /// Ends the line if the line is empty, and returns whether the line has ended. The next waiter then begins a new
    /// line.
    pub fn finish(&self) -> bool {
        let mut lines = self.lines.lines.lock();
        match lines.get(&self.key).filter(|line| Arc::ptr_eq(&line.changed, &self.changed)) {
            Some(line) if !line.waiters.is_empty() => false,
            Some(_) => lines.remove(&self.key).is_some(),
            None => true,
        }
    }

    /// Offers `guard` to the waiters, and releases the guard if no waiter takes it.
    pub async fn offer(&self, guard: LockGuard) {
        self.look(|line| line.offer = Some(Offer { guard, to_anyone: false }));
        for to_anyone in [false, true] {
            if time::timeout(OFFER, self.answered(to_anyone)).await.is_ok() {
                break;
            }
            // A waiter that was called and did not come counts as no longer polled, and leaves the line. If the waiter
            // is polled after all, it queues again.
            let passed_by = self.look(|line| {
                line.offer.iter_mut().for_each(|offer| offer.to_anyone = true);
                let called = line.called(to_anyone);
                line.waiters.drain(..called).collect::<Vec<_>>()
            });
            // A waiter may have moved up since the last call and not know of the offer yet, so all that were removed
            // are woken.
            passed_by.iter().flatten().for_each(|waiter| waiter.woken.notify_one());
        }
        // A guard that nobody took is dropped outside the lock.
        drop(self.look(|line| line.offer.take()));
    }

    /// Wakes the waiters that the offer is made to, again after each change, until a waiter has taken the guard or the
    /// line is empty.
    async fn answered(&self, to_anyone: bool) {
        let called = |line: &mut Line| -> Vec<_> {
            let called = line.offer.as_ref().map_or(0, |_| line.called(to_anyone));
            line.waiters.iter().take(called).cloned().collect()
        };
        while let Some(called) = self.look(called).filter(|called| !called.is_empty()) {
            // Woken outside the lock, because a waker may use the locker.
            called.iter().for_each(|waiter| waiter.woken.notify_one());
            self.changed.notified().await;
        }
    }

    /// Ends the line: all its waiters fail with `error`.
    pub fn fail(self, error: &Error) {
        self.end(error);
    }

    fn end(&self, error: &Error) {
        let mut lines = self.lines.lines.lock();
        if lines.get(&self.key).is_some_and(|line| Arc::ptr_eq(&line.changed, &self.changed)) {
            let line = lines.remove(&self.key);
            drop(lines);
            for waiter in line.into_iter().flat_map(|line| line.waiters) {
                let _ = waiter.failure.set(error.clone());
                waiter.woken.notify_one();
            }
        }
    }
}

impl Drop for Contender {
    fn drop(&mut self) {
        // Waiters are left only if the contender's runtime has ended or its task has panicked.
        self.end(&runtime_ended());
    }
}
