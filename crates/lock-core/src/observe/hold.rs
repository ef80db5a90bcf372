//! A wrapper that reports the end of a held lock to observers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::{
    claim::OwnerId,
    error::{ErrorKind, Result},
    guard::{Durability, Hold, Release},
    key::Key,
    observe::{HoldEnd, HoldOutcome, Observers},
    shard::slot::Epoch,
    token::FencingToken,
    util::{clock::BootInstant, future::BoxFuture},
    validity::LossReason,
};

pub(super) struct ObservedHold {
    hold: Arc<dyn Hold>,
    /// The key under which the acquire was reported.
    name: Key,
    observers: Observers,
    started_at: BootInstant,
    is_reported: AtomicBool,
}

impl ObservedHold {
    pub(super) fn wrap(hold: Arc<dyn Hold>, name: &Key, observers: &Observers) -> Arc<dyn Hold> {
        Arc::new(Self {
            hold,
            name: name.clone(),
            observers: Arc::clone(observers),
            started_at: BootInstant::now(),
            is_reported: AtomicBool::new(false),
        })
    }

    fn report(&self, outcome: HoldOutcome) {
        if !self.is_reported.swap(true, Ordering::Relaxed) {
            let end = HoldEnd {
                key: &self.name,
                slot: self.hold.key().permit().map(|(_, slot)| slot),
                is_shared: self.hold.is_shared(),
                fencing_token: self.hold.fencing_token(),
                duration: BootInstant::now().since(self.started_at),
                outcome,
                least_remaining: self.hold.least_remaining(),
            };
            self.observers.iter().for_each(|observer| observer.hold_ended(&end));
        }
    }

    fn report_release(&self, released: &Result<()>) {
        self.report(match released {
            Ok(()) => HoldOutcome::Released,
            Err(error) if error.kind() == ErrorKind::Lost => {
                HoldOutcome::Lost(self.hold.loss().unwrap_or(LossReason::NotOwner))
            }
            Err(_) => HoldOutcome::Dropped,
        });
    }
}

// Reporting a loss as soon as it happens would require a task for each lock, so every query checks for one instead.
#[deny(clippy::missing_trait_methods)]
impl Hold for ObservedHold {
    fn key(&self) -> &Key {
        self.hold.key()
    }

    fn fencing_token(&self) -> FencingToken {
        self.hold.fencing_token()
    }

    fn is_shared(&self) -> bool {
        self.hold.is_shared()
    }

    fn owner(&self) -> Option<OwnerId> {
        self.hold.owner()
    }

    fn remaining(&self) -> Duration {
        let remaining = self.hold.remaining();
        if remaining.is_zero() {
            self.loss();
        }
        remaining
    }

    fn least_remaining(&self) -> Option<Duration> {
        self.hold.least_remaining()
    }

    fn restart_max_hold(&self, start: BootInstant) -> Option<Duration> {
        self.hold.restart_max_hold(start)
    }

    fn set_hold_limit(&self, at: BootInstant) -> Result<()> {
        self.hold.set_hold_limit(at).inspect_err(|_| _ = self.loss())
    }

    fn loss(&self) -> Option<LossReason> {
        let loss = self.hold.loss();
        if let Some(reason) = loss {
            self.report(HoldOutcome::Lost(reason));
        }
        loss
    }

    fn lost(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.hold.lost().await;
            self.loss();
        })
    }

    fn verify(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            let result = self.hold.verify().await;
            self.loss();
            result
        })
    }

    fn write_record<'a>(&'a self, text: &'a str, durability: Durability) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let result = self.hold.write_record(text, durability).await;
            self.loss();
            result
        })
    }

    fn run_done(&self) {
        self.hold.run_done();
        self.observers.iter().for_each(|observer| observer.run_done(&self.name));
    }

    fn detach(&self, owner: OwnerId, valid_for: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.hold.detach(owner, valid_for).await?;
            self.report(HoldOutcome::Detached(valid_for));
            Ok(())
        })
    }

    fn mark_migrated(&self, _: Epoch) {}

    fn release(self: Arc<Self>) -> Release {
        match Arc::clone(&self.hold).release() {
            Release::Done(released) => {
                self.report_release(&released);
                Release::Done(released)
            }
            Release::Pending(release) => Release::Pending(Box::pin(async move {
                let released = release.await;
                self.report_release(&released);
                released
            })),
        }
    }

    fn abandon(self: Arc<Self>) {
        self.loss();
        // Report before the key is freed, so that the observer sees this event before the next holder's acquire.
        self.report(HoldOutcome::Dropped);
        Arc::clone(&self.hold).abandon();
    }
}

/// Reports a lock whose release was cancelled before it finished.
impl Drop for ObservedHold {
    fn drop(&mut self) {
        self.report(HoldOutcome::Dropped);
    }
}
