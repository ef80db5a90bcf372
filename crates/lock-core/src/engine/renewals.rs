//! Scheduling and sending lease renewals.
//!
//! # How it works
//!
//! The `schedule` in the [`EngineState`] sorts leases by the time of their next renewal. The background task removes
//! the leases that are due, and renews them in batches if the store supports that. A success extends the lease's
//! deadline, counted from before the request was sent. The lease is then scheduled again, even after a failure, unless
//! it is lost.
//!
//! A renewal that times out is retried, but it isn't cancelled: the server may only be slow, and then the retry is just
//! as slow. A late success extends the deadline like any other, but leaves the schedule to the retry.
//!
//! One lease can cause a permanent error for its whole batch. Such a batch is split in halves until each lease has its
//! own result. The halves are sent one after another, so if the cause ends meanwhile, a few requests renew the rest.
//!
//! The `EngineState` has a mutex, and each lease has another one for its own state (`lease.rs`). Code that needs both
//! must lock the `EngineState` first. A lease's [`RenewalStage`] is only written under both mutexes, together with the
//! schedule, so the two are always consistent.
//!
//! A guard can be released while a renewal is in flight. The release marks the lease as stopped, and `schedule` checks
//! for that under the `EngineState` mutex, so a stopped lease is never scheduled again. The same mark ensures that a
//! loss is logged only once, by either the release or the renewal.

use std::{mem, pin::pin, sync::Arc, time::Duration};

use futures_util::FutureExt;
use rand::RngExt;
use tokio::{task::JoinSet, time};

use super::{Engine, EngineState, HoldStore};
use crate::{
    backend::lease_store::Renewal,
    engine::lease::{Lease, RenewalStage},
    error::{Error, Result},
    request::timeout::with_timeout,
    util::clock::BootInstant,
};

/// The smallest fraction of its delay after which a renewal is sent.
const MIN_JITTER: f64 = 0.9;

/// The leases that one request renews.
type Batch<S> = Vec<Arc<Lease<<S as HoldStore>::Renewed>>>;

impl<S: HoldStore> Engine<S> {
    /// Schedules the first renewal of a lease that started at `start`.
    pub(crate) fn start_renewing_from(&self, lease: &Arc<Lease<S::Renewed>>, start: BootInstant) {
        let interval = self.timing.shortened_to(lease.renewal.lock().min_ttl).renew_every();
        let delay = interval.saturating_sub(BootInstant::now().since(start));
        self.schedule(Arc::clone(lease), delay);
    }

    pub(crate) fn is_renewing(&self, predicate: impl Fn(&S::Renewed) -> bool) -> bool {
        self.state.lock().schedule.values().any(|lease| predicate(lease.subject()))
    }

    /// Schedules a renewal after `delay`, unless the lease was stopped.
    fn schedule(&self, lease: Arc<Lease<S::Renewed>>, delay: Duration) {
        // Add jitter, so that leases that were acquired together aren't renewed at the same instant forever.
        let delay = delay.mul_f64(rand::rng().random_range(MIN_JITTER..=1.0));
        let mut state = self.state.lock();
        let now = BootInstant::now();
        let due = (now.after(delay), state.next_sequence);
        state.next_sequence = state.next_sequence.wrapping_add(1);
        match &mut lease.renewal.lock().stage {
            RenewalStage::Stopped => return,
            stage => *stage = RenewalStage::Due(due.0, due.1),
        }
        state.schedule.insert(due, lease);
        // After the machine was suspended, an overdue timer can fire late, so wake the task in that case too.
        if due.0 < state.wake_at || state.wake_at <= now {
            state.wake_at = due.0;
            self.changed.notify_one();
        }
    }

    /// Stops renewing the lease of a hold, if it has its own. A renewal that is already in flight is harmless, because
    /// it can only extend a lease that the release then removes.
    pub(crate) fn stop_renewing(&self, held: &S::Held) {
        if let Some(lease) = S::begin_release(held) {
            self.stop_lease(lease);
        }
    }

    /// Stops renewing a lease. If the lease is lost, this is logged once, whether the holder or the renewal detects it
    /// first.
    fn stop_lease(&self, lease: &Lease<S::Renewed>) {
        let mut state = self.state.lock();
        let (stage, token) = {
            let mut renewal = lease.renewal.lock();
            (mem::replace(&mut renewal.stage, RenewalStage::Stopped), renewal.token)
        };
        if let RenewalStage::Due(at, sequence) = stage {
            state.schedule.remove(&(at, sequence));
        }
        let held = state.guards;
        drop(state);
        let was_stopped = matches!(stage, RenewalStage::Stopped);
        if let Some(reason) = lease.validity().reason().filter(|_| !was_stopped) {
            let token = (token > 0).then_some(token);
            tracing::warn!(%reason, held, token, "{} was lost", S::name(lease.subject()));
        }
    }

    /// Spawns the renewals that are due by `now`, in batches where possible.
    pub(super) fn spawn_due_renewals(
        self: &Arc<Self>,
        state: &mut EngineState<S>,
        now: BootInstant,
        max_batch_size: usize,
        jobs: &mut JoinSet<()>,
    ) {
        let soon = now.after(self.timing.renew_every() / 50);
        let mut due_by = now;
        let mut leases = Vec::new();
        while let Some(first) = state.schedule.first_entry().filter(|first| first.key().0 <= due_by) {
            let lease = first.remove();
            lease.renewal.lock().stage = RenewalStage::Idle;
            leases.push(lease);
            if leases.len() >= max_batch_size {
                jobs.spawn(Arc::clone(self).renew(mem::take(&mut leases)));
                due_by = now;
            } else {
                // The batch has room, so also include leases that are almost due.
                due_by = soon;
            }
        }
        if !leases.is_empty() {
            jobs.spawn(Arc::clone(self).renew(leases));
        }
    }

    async fn renew(self: Arc<Self>, leases: Batch<S>) {
        let mut batches = vec![leases];
        while let Some(mut leases) = batches.pop() {
            // A lease can expire while its batch is waiting.
            for lost in leases.extract_if(.., |lease| !lease.validity().is_valid()) {
                self.stop_lease(&lost);
            }
            if !leases.is_empty() {
                self.renew_batch(&leases, &mut batches).await;
            }
        }
    }

    /// Sends one request. `rest` has the batches that follow it, and gets the halves of this one if it is rejected.
    async fn renew_batch(&self, leases: &Batch<S>, rest: &mut Vec<Batch<S>>) {
        let sent_at = BootInstant::now();
        let timeout = leases.iter().map(|lease| self.renewal_timeout(lease)).min().unwrap_or_default();
        let subjects: Vec<_> = leases.iter().map(|lease| lease.subject()).collect();
        let mut request = pin!(self.store.renew(&subjects));
        let responses = with_timeout(timeout, request.as_mut().map(Ok)).await;
        let is_in_flight = responses.is_err();
        let mut responses = responses.into_iter().flatten();
        let mut rejected = Vec::new();
        for lease in leases {
            let response = responses.next().unwrap_or_else(|| Err(Error::no_response(timeout)));
            let Some(min_ttl) = self.apply_response(lease, sent_at, &response) else { continue };
            let delay = match &response {
                Ok(_) => {
                    let interval = self.timing.shortened_to(min_ttl).renew_every();
                    interval.saturating_sub(BootInstant::now().since(sent_at))
                }
                Err(error) if !error.is_transient() && leases.len() > 1 => {
                    rejected.push(Arc::clone(lease));
                    continue;
                }
                Err(error) => {
                    self.log_failure(lease, error);
                    retry_delay(error, sent_at, timeout, lease.validity().remaining())
                }
            };
            self.schedule_unless_lost(lease, delay);
        }
        rest.extend([rejected.split_off(rejected.len().div_ceil(2)), rejected]);
        if !is_in_flight {
            return;
        }
        // The other leases must not wait for a response that may never arrive.
        rest.drain(..).flatten().for_each(|lease| self.schedule_unless_lost(&lease, Duration::ZERO));
        while leases.iter().any(|lease| self.would_extend(lease, sent_at)) {
            if let Ok(responses) = time::timeout(timeout, request.as_mut()).await {
                for (lease, response) in leases.iter().zip(&responses) {
                    self.apply_response(lease, sent_at, response);
                }
                return;
            }
        }
    }

    /// Returns whether the success of a renewal that was sent at `sent_at` would still extend the lease.
    fn would_extend(&self, lease: &Lease<S::Renewed>, sent_at: BootInstant) -> bool {
        let remaining = lease.validity().remaining();
        let renewal = lease.renewal.lock();
        !matches!(renewal.stage, RenewalStage::Stopped)
            && !remaining.is_zero()
            && self.timing.deadline(sent_at, renewal.min_ttl).since(BootInstant::now()) > remaining
    }

    /// Returns the timeout for a renewal. It is worth waiting for a slow response, as long as there is still time for a
    /// retry.
    fn renewal_timeout(&self, lease: &Lease<S::Renewed>) -> Duration {
        let min_timeout = self.timing.shortened_to(lease.renewal.lock().min_ttl).request_timeout();
        self.timing.request_timeout().min(lease.validity().remaining() / 2).max(min_timeout)
    }

    /// Updates the lease's validity, and returns its smallest TTL so far. Returns `None` if the lease was stopped.
    fn apply_response(
        &self,
        lease: &Lease<S::Renewed>,
        sent_at: BootInstant,
        response: &Result<Renewal>,
    ) -> Option<Duration> {
        // No mutex may be held while `validity` changes, because that wakes the tasks that wait for a loss, and they
        // may use the locker.
        let remaining = lease.validity().remaining();
        let (min_ttl, ttl_shrank) = lease.record_renewal(response, remaining)?;
        match response {
            Ok(Renewal::Extended(_)) => {
                S::record_remaining(lease.subject(), remaining);
                let deadline = self.timing.deadline(sent_at, min_ttl);
                lease.validity().extend(deadline);
                // On another thread, a second renewal may have lowered the TTL just before this extension.
                let latest_ttl = lease.renewal.lock().min_ttl;
                if ttl_shrank || latest_ttl < min_ttl {
                    // An earlier response granted a longer TTL than the servers now honor.
                    lease.validity().cap(self.timing.deadline(sent_at, latest_ttl));
                }
            }
            Ok(Renewal::NotOwner) => lease.validity().end(S::LOSS_REASON),
            Err(_) => {}
        }
        Some(min_ttl)
    }

    fn schedule_unless_lost(&self, lease: &Arc<Lease<S::Renewed>>, delay: Duration) {
        if lease.validity().is_valid() {
            self.schedule(Arc::clone(lease), delay);
        } else {
            // Stop renewing a lost lease, but don't free its key until the holder releases it, because the work may
            // still be running.
            self.stop_lease(lease);
        }
    }

    /// Logs a failed renewal. Only the first failure is a warning, because a long outage fails each renewal repeatedly.
    fn log_failure(&self, lease: &Lease<S::Renewed>, error: &Error) {
        let name = S::name(lease.subject());
        let remaining = lease.validity().remaining();
        if !self.renewal_warnings.should_warn() {
            tracing::debug!(%error, ?remaining, "renewal of {name} failed");
            return;
        }
        let held = self.state.lock().guards;
        tracing::warn!(
            %error, ?remaining, held,
            "renewal of {name} failed; it expires in {remaining:?} unless a retry succeeds (other locks may \
             be affected too)"
        );
    }
}

/// Returns the delay before a failed renewal is retried, if `remaining` is left of its lease.
fn retry_delay(error: &Error, sent_at: BootInstant, timeout: Duration, remaining: Duration) -> Duration {
    // Retry immediately after a timeout, but add a delay if the request failed quickly.
    let min_delay = (timeout / 4).saturating_sub(BootInstant::now().since(sent_at));
    // Wait for as long as the server asked, even with jitter, but leave time for one more request.
    let requested = error.retry_after().unwrap_or_default().min(remaining).div_f64(MIN_JITTER);
    requested.min(remaining.saturating_sub(timeout)).max(min_delay)
}
