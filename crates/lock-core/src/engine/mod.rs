//! The core of a locker: the state that its guards and waiters share, and the task that renews leases and undoes
//! claims.
//!
//! # How it works
//!
//! Guards and dropped futures never wait for the task. They change the [`EngineState`] under its mutex, and wake the
//! task if it must act before its alarm. In each round the task starts a job for every abandoned claim, and jobs for
//! the renewals that are due (`renewals.rs`). Then it sleeps until the alarm, the end of a job, or the next change.
//!
//! An abandoned claim moves from `abandoned` to the count `undoing` in one step, under the mutex. So there is no moment
//! at which `close` or the task could believe that nothing is left to undo. `close` first waits for acquires that may
//! still get a place in a queue, and then for the undos.
//!
//! The task ends once locker and guards are gone and nothing is left to undo. [`EndOfTask`] notes the end even if the
//! runtime was shut down; requests then fail with [`ErrorKind::Closed`].

pub(crate) mod handoff;
pub(crate) mod hold;
pub(crate) mod lease;
pub(crate) mod permit_waiter;
pub(crate) mod validity;

mod renewals;

use std::{
    collections::BTreeMap,
    fmt,
    future::Future,
    mem,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use rand::RngExt;
use tokio::{
    runtime,
    sync::{Notify, Semaphore, SemaphorePermit},
    task::JoinSet,
    time,
};

use crate::{
    backend::claim::{Claim, OwnerId},
    engine::{
        handoff::Successors,
        lease::{Due, Lease},
        validity::{LossReason, Validity},
    },
    error::{Error, ErrorKind, Result, locker_closed},
    key::Key,
    lease::store::{Released, Renewal},
    movable::{OpenEpochs, Slot},
    options::{LeaseTiming, Options},
    util::{
        admission::{Admission, Admitted},
        clock::{BootInstant, LONGEST_SLEEP},
        log_throttle::Failures,
        mutex::Mutex,
        priority::low_priority,
        runtime::{RUNTIME_ENDED, background_runtime, bounded, check_runtime, runtime_ended},
    },
};

/// The requests that guards and the background task send, for stores with a lease for each claim and for stores with
/// sessions that carry many claims.
pub(crate) trait HoldStore: Send + Sync + 'static {
    type Renewed: Send + Sync + 'static;

    /// What a guard holds: the lease of a claim, or the entry of a claim in a queue.
    type Held: Clone + Send + Sync + 'static;

    /// The reason of a loss if the servers no longer know the claim or the session.
    const LOSS: LossReason;

    /// The number of acquires that waiters can have in flight, and separately the number of their undos. It should be
    /// large enough to keep a distant server busy, and small enough for a server to process well within a request
    /// timeout.
    const MAX_IN_FLIGHT: usize;

    fn name(renewed: &Self::Renewed) -> impl fmt::Display;

    fn claim(held: &Self::Held) -> &Claim;

    fn validity(held: &Self::Held) -> &Validity;

    /// Notes that the hold is being released. Returns the lease to stop renewing, unless the hold shares a session.
    fn give_back(held: &Self::Held) -> Option<&Lease<Self::Renewed>>;

    fn note_left(renewed: &Self::Renewed, left: Duration);

    /// Returns the least time that was left at a renewal since the claim was sent; `None` if there was no renewal.
    fn least_remaining(held: &Self::Held) -> Option<Duration>;

    /// Returns how many claims or sessions one request can renew at most.
    fn renews_at_once(&self) -> usize;

    fn renew(&self, renewed: &[&Self::Renewed]) -> impl Future<Output = Vec<Result<Renewal>>> + Send;

    fn release(&self, held: &Self::Held) -> impl Future<Output = Result<Released>> + Send;

    fn undo(&self, held: &Self::Held) -> impl Future<Output = Result<()>> + Send;

    /// Returns how long an undo is repeated while the servers do not confirm it.
    fn undo_limit(held: &Self::Held) -> Duration;

    fn verify(&self, held: &Self::Held) -> impl Future<Output = Result<bool>> + Send;

    fn write_record(&self, held: &Self::Held, text: &str) -> impl Future<Output = Result<bool>> + Send;
}

pub(crate) struct Engine<S: HoldStore> {
    pub(crate) store: S,
    pub(crate) timing: LeaseTiming,
    /// An id that begins as all owner ids do, if the locker has a name.
    pub(crate) process: Option<OwnerId>,
    /// The epochs in which slots are open on this cluster, if the locker has slots.
    pub(crate) epochs: Option<Arc<OpenEpochs>>,
    /// The runtime of all work that no caller's future drives.
    pub(crate) runtime: runtime::Handle,
    pub(crate) is_inspect_only: bool,
    pub(crate) has_direct_handoff: bool,
    pub(crate) successors: Successors<S::Held>,
    admission: Admission,
    /// Limits the undo requests in flight for abandoned attempts, because many waiters can give up at the same time.
    undo_permits: Semaphore,
    state: Mutex<EngineState<S>>,
    /// Notified when the state changed in a way that the task must see before its next alarm.
    changed: Notify,
    /// The number of waiting acquires under way, which may get or have a place in the servers' queues.
    asking: AtomicUsize,
    /// Notified when nothing is left to undo, and when no waiting acquire is under way.
    quiet: Notify,
    /// Notified when the locker is closed, and when the task has ended.
    closed: Notify,
    failed_renewals: Failures,
    failed_undos: Failures,
}

struct EngineState<S: HoldStore> {
    schedule: BTreeMap<Due, Arc<Lease<S::Renewed>>>,
    /// When the task wakes by itself. A renewal that is due later need not wake the task.
    alarm: BootInstant,
    next_number: u32,
    abandoned: Vec<(S::Held, Abandoned)>,
    undoing: usize,
    guards: usize,
    has_locker: bool,
    closed: bool,
    /// The task has ended, so nothing will be renewed or undone any more.
    ended: bool,
}

/// What left a claim behind.
#[derive(Clone, Copy)]
pub(crate) enum Abandoned {
    /// An acquire or a release that failed or was cancelled.
    Attempt,
    /// A guard that was dropped. Its undo is the normal way to release a lock, so it never waits for other undos.
    Guard,
}

/// The longest pause before an undo is repeated.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

impl<S: HoldStore> Engine<S> {
    pub(crate) fn start(store: S, options: &Options, epochs: Option<Arc<OpenEpochs>>) -> Result<Arc<Self>> {
        let timing = options.check()?;
        let process = options.identity().map(|_| OwnerId::random());
        let runtime = background_runtime()?;
        let state = EngineState {
            schedule: BTreeMap::new(),
            alarm: BootInstant::NEVER,
            next_number: 0,
            abandoned: Vec::new(),
            undoing: 0,
            guards: 0,
            has_locker: true,
            closed: false,
            ended: false,
        };
        let (changed, quiet, closed) = Default::default();
        let engine = Arc::new(Self {
            store,
            timing,
            process,
            epochs,
            runtime,
            is_inspect_only: options.is_inspect_only(),
            has_direct_handoff: options.has_direct_handoff(),
            successors: Successors::new(),
            admission: Admission::new(S::MAX_IN_FLIGHT, timing.request_timeout()),
            undo_permits: Semaphore::new(S::MAX_IN_FLIGHT),
            state: Mutex::new(state),
            changed,
            asking: AtomicUsize::new(0),
            quiet,
            closed,
            failed_renewals: Failures::default(),
            failed_undos: Failures::default(),
        });
        engine.runtime.spawn(Arc::clone(&engine).work());
        Ok(engine)
    }

    pub(crate) fn bounded<T>(
        &self,
        request: impl Future<Output = Result<T>>,
    ) -> impl Future<Output = Result<T>> {
        let bounded = bounded(self.timing.request_timeout(), request);
        bounded.map(|answer| answer.map_err(|error| self.explained(error)))
    }

    /// Replaces `error` if the locker's runtime has ended: nothing drives the connections any more, so every request
    /// fails for that reason.
    fn explained(&self, error: Error) -> Error {
        if !self.state.lock().ended || error.kind() == ErrorKind::Closed {
            return error;
        }
        let effect = error.effect();
        Error::new(ErrorKind::Closed, RUNTIME_ENDED).with_source(error).with_effect(effect)
    }

    /// Waits until a waiter may send an acquire for `key`. Keep the result until the response arrives.
    pub(crate) async fn admit(&self, key: &Key) -> Result<Admitted> {
        self.admission.admit().await.map_err(|error| self.explained(error).with_key(key))
    }

    /// Makes a claim for `key` with a new owner id, unless the locker was closed.
    pub(crate) fn claim(&self, key: &Key, waits: bool) -> Result<Claim> {
        self.check_can_acquire().map_err(|error| error.with_key(key))?;
        Ok(self.new_claim(key, waits))
    }

    pub(crate) fn new_claim(&self, key: &Key, waits: bool) -> Claim {
        let slot = self.epochs.as_ref().map(|epochs| epochs.expected(Slot::of(key)));
        let owner = self.process.map_or_else(OwnerId::random, OwnerId::random_of);
        Claim::new(key.clone(), owner, self.timing.ttl(), waits, slot)
    }

    pub(crate) fn check_can_acquire(&self) -> Result<()> {
        if self.is_inspect_only {
            let message = "this locker cannot acquire locks, because it was created with `with_inspect_only`";
            return Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
        }
        self.check_open()
    }

    pub(crate) fn check_open(&self) -> Result<()> {
        let state = self.state.lock();
        match (state.closed, state.ended) {
            (false, false) => Ok(()),
            (true, _) => Err(locker_closed()),
            (false, true) => Err(runtime_ended()),
        }
    }

    /// Resolves once the locker was closed or its runtime has ended, with the error for acquires that still wait.
    pub(crate) async fn closed(&self) -> Error {
        loop {
            let closed = self.closed.notified();
            if let Err(error) = self.check_open() {
                return error;
            }
            closed.await;
        }
    }

    pub(crate) fn add_guard(&self) {
        self.state.lock().guards += 1;
    }

    pub(crate) fn remove_guard(&self) {
        self.leave(|state| state.guards -= 1);
    }

    pub(crate) fn remove_locker(&self) {
        self.leave(|state| state.has_locker = false);
    }

    /// Notes that something is gone which kept the task, and wakes the task if it can end.
    fn leave(&self, leave: impl FnOnce(&mut EngineState<S>)) {
        let mut state = self.state.lock();
        leave(&mut state);
        if state.is_deserted() {
            self.changed.notify_one();
        }
    }

    /// Has the task undo a claim that may hold its key or have a place in a queue.
    pub(crate) fn undo(&self, held: S::Held, by: Abandoned) {
        let mut state = self.state.lock();
        if !state.ended {
            state.abandoned.push((held, by));
            self.changed.notify_one();
        }
    }

    /// Counts an undo that may follow, for which `close` waits until the returned value is dropped.
    pub(crate) fn expect_undo(self: &Arc<Self>) -> Undoing<S> {
        self.state.lock().undoing += 1;
        Undoing(Arc::clone(self))
    }

    /// Counts a waiting acquire as under way until the returned value is dropped. Drop the value only after the claim
    /// of the acquire was noted for an undo.
    pub(crate) fn asks(&self) -> Asking<'_, S> {
        self.asking.fetch_add(1, Ordering::Relaxed);
        Asking(self)
    }

    /// Refuses new claims, ends the acquires that wait, and waits until nothing is left to undo.
    pub(crate) async fn close(self: &Arc<Self>) {
        self.state.lock().closed = true;
        self.closed.notify_waiters();
        if check_runtime().is_ok() {
            return self.until_quiet().await;
        }
        // The limits of the wait need timers, which the caller's thread does not have.
        let engine = Arc::clone(self);
        let _ = self.runtime.spawn(async move { engine.until_quiet().await }).await;
    }

    async fn until_quiet(&self) {
        // An acquire under way may still get a place in a queue. A future that is no longer polled never hears of the
        // closing, so the wait has a limit.
        let nobody_asks = self.until(|| self.asking.load(Ordering::Acquire) == 0);
        let limit = self.timing.request_timeout();
        let _ = time::timeout(limit, nobody_asks).await;
        // Servers may keep a session and refuse its undos all the while, as etcd with a full database. The undo of a
        // lease ends before this limit: after one TTL, a last pause and a last request.
        let quiet = self.until(|| self.state.lock().is_quiet());
        let _ = time::timeout(self.timing.ttl() + LONGEST_PAUSE + 2 * limit, quiet).await;
    }

    async fn until(&self, is_so: impl Fn() -> bool) {
        loop {
            let quiet = self.quiet.notified();
            if is_so() {
                return;
            }
            quiet.await;
        }
    }

    async fn work(self: Arc<Self>) {
        let _end = EndOfTask(&self);
        let mut jobs = JoinSet::new();
        loop {
            let alarm = self.begin_due_jobs(&mut jobs);
            // This check comes first, because an acquire schedules the cleanup of its claim before it finishes.
            let nobody_asks = self.asking.load(Ordering::Acquire) == 0;
            if nobody_asks && jobs.is_empty() && self.state.lock().is_deserted() {
                return;
            }
            let until_alarm: Duration = alarm.since(BootInstant::now());
            let sleep: Duration =
                if alarm == BootInstant::NEVER { until_alarm } else { until_alarm.min(LONGEST_SLEEP) };
            tokio::select! {
                () = self.changed.notified() => {}
                Some(done) = jobs.join_next() => {
                    if let Err(error) = done {
                        tracing::error!(%error, "a background task of the locker panicked");
                    }
                }
                () = time::sleep(sleep) => {}
            }
        }
    }

    /// Starts the undos and the renewals that are due, and returns the next alarm.
    fn begin_due_jobs(self: &Arc<Self>, jobs: &mut JoinSet<()>) -> BootInstant {
        let at_once = self.store.renews_at_once();
        let mut state = self.state.lock();
        let abandoned = mem::take(&mut state.abandoned);
        state.undoing += abandoned.len();
        for (held, by) in abandoned {
            jobs.spawn(low_priority(Arc::clone(self).undo_until_done(held, by)));
        }
        let now = BootInstant::now();
        self.begin_due_renewals(&mut state, now, at_once, jobs);
        let first = state.schedule.first_key_value().map_or(BootInstant::NEVER, |(first, _)| first.0);
        // An alarm stays even if its lease was withdrawn. Otherwise a program that acquires and releases again and
        // again would wake this task each time, whenever its new lease is the first that is due.
        state.alarm = if state.alarm > now { first.min(state.alarm) } else { first };
        state.alarm
    }

    /// Repeats an undo until the servers confirm it, or until they would have ended the lease by themselves.
    async fn undo_until_done(self: Arc<Self>, held: S::Held, by: Abandoned) {
        let _count = Undoing(Arc::clone(&self));
        let give_up = BootInstant::now().after(S::undo_limit(&held));
        let mut pause = Duration::from_millis(10);
        while let Err(error) = self.undo_once(&held, by).await {
            let key = S::claim(&held).key();
            if BootInstant::now() >= give_up {
                if self.failed_undos.are_news() {
                    tracing::warn!(
                        ?key, %error,
                        "cannot confirm a release; the key may stay locked until its lease expires (other \
                         locks may be affected too)"
                    );
                } else {
                    tracing::debug!(?key, %error, "cannot confirm a release; giving up");
                }
                return;
            }
            tracing::debug!(?key, %error, "cannot confirm a release; retrying");
            let jitter = rand::rng().random_range(0.5..=1.0);
            time::sleep(pause.mul_f64(jitter)).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    async fn undo_once(&self, held: &S::Held, by: Abandoned) -> Result<()> {
        let _permit: Option<SemaphorePermit<'_>> = match by {
            Abandoned::Attempt => {
                Some(self.undo_permits.acquire().await.expect("the semaphore is never closed"))
            }
            Abandoned::Guard => None,
        };
        self.bounded(self.store.undo(held)).await
    }
}

impl<S: HoldStore> EngineState<S> {
    fn is_quiet(&self) -> bool {
        self.ended || (self.abandoned.is_empty() && self.undoing == 0)
    }

    fn is_deserted(&self) -> bool {
        !self.has_locker && self.guards == 0 && self.is_quiet()
    }
}

/// A waiting acquire; see [`Engine::asks`].
pub(crate) struct Asking<'a, S: HoldStore>(&'a Engine<S>);

impl<S: HoldStore> Drop for Asking<'_, S> {
    fn drop(&mut self) {
        if self.0.asking.fetch_sub(1, Ordering::Release) == 1 {
            self.0.quiet.notify_waiters();
            self.0.leave(|_| {});
        }
    }
}

/// Counts an undo as done when dropped, even if the undo panics.
pub(crate) struct Undoing<S: HoldStore>(Arc<Engine<S>>);

impl<S: HoldStore> Drop for Undoing<S> {
    fn drop(&mut self) {
        self.0.leave(|state| state.undoing -= 1);
        self.0.quiet.notify_waiters();
    }
}

/// Notes the end of the task when dropped, whether the task returned or its runtime was shut down.
struct EndOfTask<'a, S: HoldStore>(&'a Engine<S>);

impl<S: HoldStore> Drop for EndOfTask<'_, S> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.ended = true;
        let forgotten = (mem::take(&mut state.schedule), mem::take(&mut state.abandoned));
        drop(state);
        // Dropped outside the lock, because a session may do anything when it is dropped.
        drop(forgotten);
        self.0.quiet.notify_waiters();
        self.0.closed.notify_waiters();
    }
}

#[cfg(test)]
mod tests;
