//! Leases, and when each lease is renewed.
//!
//! # How it works
//!
//! The `schedule` in the background's [`EngineState`] sorts leases by the time of their next renewal. The task takes
//! out the leases that are due, and renews several with one request if the store can. A success moves the lease's
//! deadline, counted from before the request was sent. The lease then returns to the schedule, after a failure too,
//! unless the lease is lost.
//!
//! The `EngineState` has a mutex, and each lease has another for its state (`lease.rs`). Code that needs both locks the
//! `EngineState` first. The [`RenewalStage`] of a lease is written only under both, together with the schedule, so the
//! two agree.
//!
//! A guard may be released while a renewal is under way. The release marks the lease as withdrawn, and `schedule` looks
//! for that mark under the mutex of the `EngineState`: a withdrawn lease never comes back. The same mark makes sure
//! that a loss is logged once, by the release or by the renewal.

use std::{mem, sync::Arc, time::Duration};

use rand::RngExt;
use tokio::{task::JoinSet, time};

use super::{Engine, EngineState, HoldStore};
use crate::{
    engine::lease::{Lease, RenewalStage},
    error::{Error, Result},
    lease::store::Renewal,
    util::clock::BootInstant,
};

impl<S: HoldStore> Engine<S> {
    pub(crate) fn renew_from_now_on(&self, lease: &Arc<Lease<S::Renewed>>) {
        let pause = self.timing.shortened_to(lease.renewal.lock().least_ttl).renew_every();
        self.schedule(Arc::clone(lease), pause);
    }

    /// Like [`renew_from_now_on`](Self::renew_from_now_on), for a lease that started at `start`.
    pub(crate) fn renew_counting_from(&self, lease: &Arc<Lease<S::Renewed>>, start: BootInstant) {
        let pause: Duration = self.timing.renew_every().saturating_sub(BootInstant::now().since(start));
        self.schedule(Arc::clone(lease), pause);
    }

    pub(crate) fn renews(&self, is_it: impl Fn(&S::Renewed) -> bool) -> bool {
        self.state.lock().schedule.values().any(|lease| is_it(lease.subject()))
    }

    /// Renews the lease after `pause`, unless the lease was withdrawn.
    fn schedule(&self, lease: Arc<Lease<S::Renewed>>, pause: Duration) {
        // Leases taken at one instant should not be renewed at one instant for ever.
        let pause = pause.mul_f64(rand::rng().random_range(0.9..=1.0));
        let mut state = self.state.lock();
        let now = BootInstant::now();
        let due = (now.after(pause), state.next_number);
        state.next_number = state.next_number.wrapping_add(1);
        match &mut lease.renewal.lock().stage {
            RenewalStage::Withdrawn => return,
            stage => *stage = RenewalStage::Due(due.0, due.1),
        }
        state.schedule.insert(due, lease);
        // An alarm that has passed may be heard late, on a machine that slept, so the task is woken at once.
        if due.0 < state.alarm || state.alarm <= now {
            state.alarm = due.0;
            self.changed.notify_one();
        }
    }

    /// Stops renewing the lease of a hold, if the hold has its own. A renewal that was sent before can only prolong
    /// what the release then ends.
    pub(crate) fn withdraw(&self, held: &S::Held) {
        if let Some(lease) = S::give_back(held) {
            self.end(lease);
        }
    }

    /// Stops renewing a lease, and logs the loss if the lease is lost: once, whether the holder or the renewal is first
    /// to see the loss.
    fn end(&self, lease: &Lease<S::Renewed>) {
        let mut state = self.state.lock();
        let (stage, token) = {
            let mut renewal = lease.renewal.lock();
            (mem::replace(&mut renewal.stage, RenewalStage::Withdrawn), renewal.token)
        };
        if let RenewalStage::Due(at, number) = stage {
            state.schedule.remove(&(at, number));
        }
        let held = state.guards;
        drop(state);
        let is_told = matches!(stage, RenewalStage::Withdrawn);
        if let Some(reason) = lease.validity().reason().filter(|_| !is_told) {
            let token = (token > 0).then_some(token);
            tracing::warn!(%reason, held, token, "{} was lost", S::name(lease.subject()));
        }
    }

    /// Starts the renewals that are due by `now`, several with one request where that is possible.
    pub(super) fn begin_due_renewals(
        self: &Arc<Self>,
        state: &mut EngineState<S>,
        now: BootInstant,
        at_once: usize,
        jobs: &mut JoinSet<()>,
    ) {
        let soon = now.after(self.timing.renew_every() / 50);
        let (mut due_by, mut leases) = (now, Vec::new());
        while let Some(first) = state.schedule.first_entry().filter(|first| first.key().0 <= due_by) {
            let lease = first.remove();
            let alone = {
                let mut renewal = lease.renewal.lock();
                renewal.stage = RenewalStage::Idle;
                renewal.alone
            };
            if alone {
                jobs.spawn(Arc::clone(self).renew(vec![lease]));
                continue;
            }
            leases.push(lease);
            if leases.len() >= at_once {
                jobs.spawn(Arc::clone(self).renew(mem::take(&mut leases)));
                due_by = now;
            } else {
                // Leases that are due in a moment join this request, if there is room.
                due_by = soon;
            }
        }
        if !leases.is_empty() {
            jobs.spawn(Arc::clone(self).renew(leases));
        }
    }

    async fn renew(self: Arc<Self>, leases: Vec<Arc<Lease<S::Renewed>>>) {
        let sent = BootInstant::now();
        let limit = leases.iter().map(|lease| self.limit_of_renewal(lease)).min().unwrap_or_default();
        let subjects: Vec<_> = leases.iter().map(|lease| lease.subject()).collect();
        let answers = time::timeout(limit, self.store.renew(&subjects)).await.unwrap_or_default();
        let mut answers = answers.into_iter();
        for lease in leases {
            let answer = answers.next().unwrap_or_else(|| Err(Error::no_response(limit)));
            self.renewed(lease, sent, limit, answer);
        }
    }

    /// Returns the time limit of a renewal. A slow answer is better than none, as long as there is time for another
    /// try.
    fn limit_of_renewal(&self, lease: &Lease<S::Renewed>) -> Duration {
        let least = self.timing.shortened_to(lease.renewal.lock().least_ttl).request_timeout();
        self.timing.request_timeout().min(lease.validity().remaining() / 2).max(least)
    }

    fn renewed(
        &self,
        lease: Arc<Lease<S::Renewed>>,
        sent: BootInstant,
        limit: Duration,
        answer: Result<Renewal>,
    ) {
        // A lease that was withdrawn meanwhile ignores the answer. No mutex is locked while `validity` changes: that
        // wakes tasks that await the loss, and they may use the locker.
        let left = lease.validity().remaining();
        let Some((least_ttl, shrank)) = lease.hear(&answer, left) else { return };
        let next = match answer {
            Ok(Renewal::Extended(_)) => {
                S::note_left(lease.subject(), left);
                let deadline = self.timing.deadline(sent, least_ttl);
                lease.validity().extend(deadline);
                if shrank {
                    // An earlier answer promised more time than the servers keep a lease.
                    lease.validity().cap(deadline);
                }
                let every = self.timing.shortened_to(least_ttl).renew_every();
                every.saturating_sub(BootInstant::now().since(sent))
            }
            Ok(Renewal::NotOwner) => {
                lease.validity().end(S::LOSS);
                Duration::ZERO
            }
            Err(error) => {
                self.note_failure(&lease, &error);
                // A request that used up its time is repeated at once, a request that failed early only after a pause.
                (limit / 4).saturating_sub(BootInstant::now().since(sent))
            }
        };
        if lease.validity().is_valid() {
            self.schedule(lease, next);
        } else {
            // The key of a lost lease is not freed before the holder lets go, because the work may still go on. Nor is
            // the lease renewed any longer.
            self.end(&lease);
        }
    }

    /// Warns once when renewals begin to fail: a server that is away for long fails each renewal several times.
    fn note_failure(&self, lease: &Lease<S::Renewed>, error: &Error) {
        let (what, remaining) = (S::name(lease.subject()), lease.validity().remaining());
        if !self.failed_renewals.are_news() {
            tracing::debug!(%error, ?remaining, "renewal of {what} failed");
            return;
        }
        let held = self.state.lock().guards;
        tracing::warn!(
            %error, ?remaining, held,
            "renewal of {what} failed; it expires in {remaining:?} unless a retry succeeds (other locks may \
             be affected too)"
        );
    }
}
