//! Lets the readers of one locker that waited together use a single lease.
//!
//! Each reader has its own maximum hold time. The lease has the latest of them.

use std::{
    collections::BTreeSet,
    mem,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::select;

use crate::{
    claim::OwnerId,
    error::{Result, no_detach},
    guard::{Durability, Hold, LockGuard, Release, check_not_lost},
    key::Key,
    shard::slot::Epoch,
    token::FencingToken,
    util::{clock::BootInstant, future::BoxFuture, mutex::Mutex},
    validity::{LossReason, Validity},
};

/// Turns a shared lock into `readers` guards. The lock is released together with the last of them.
pub(super) fn split(guard: LockGuard, readers: usize) -> Vec<LockGuard> {
    if readers <= 1 {
        return vec![guard];
    }
    let (hold, now) = (guard.into_hold(), BootInstant::now());
    let max_hold: Option<Duration> = hold.restart_max_hold(now);
    let limit = max_hold.map_or(BootInstant::NEVER, |max_hold| now.after(max_hold));
    let sorted = (0..readers).map(|index| (limit, index)).collect();
    let limits = Arc::new(Mutex::new(Limits { by_reader: vec![limit; readers], sorted }));
    let reader = |index| SplitHold {
        hold: Arc::clone(&hold),
        limits: Arc::clone(&limits),
        max_hold,
        index,
        validity: Validity::until(limit),
        first_loss: OnceLock::new(),
    };
    (0..readers).map(|index| LockGuard::new(Arc::new(reader(index)))).collect()
}

/// When each reader reaches its maximum hold time.
struct Limits {
    by_reader: Vec<BootInstant>,
    /// The limits and indexes of the readers whose guards have not been released or dropped.
    sorted: BTreeSet<(BootInstant, usize)>,
}

/// The hold of one reader.
struct SplitHold {
    hold: Arc<dyn Hold>,
    limits: Arc<Mutex<Limits>>,
    max_hold: Option<Duration>,
    index: usize,
    /// Expires at this reader's limit.
    validity: Validity,
    first_loss: OnceLock<LossReason>,
}

impl SplitHold {
    /// Counts this reader as gone, and returns whether it was the last.
    fn remove_guard(&self) -> bool {
        let mut limits = self.limits.lock();
        let limit = limits.by_reader[self.index];
        limits.sorted.remove(&(limit, self.index));
        let Some((latest, _)) = limits.sorted.last() else { return true };
        if *latest < limit {
            // This fails if the other readers are all overdue, which their own guards report.
            let _ = self.hold.set_hold_limit(*latest);
        }
        false
    }
}

#[deny(clippy::missing_trait_methods)]
impl Hold for SplitHold {
    fn key(&self) -> &Key {
        self.hold.key()
    }

    fn fencing_token(&self) -> FencingToken {
        self.hold.fencing_token()
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn owner(&self) -> Option<OwnerId> {
        self.hold.owner()
    }

    fn remaining(&self) -> Duration {
        self.hold.remaining().min(self.validity.remaining())
    }

    fn least_remaining(&self) -> Option<Duration> {
        self.hold.least_remaining()
    }

    fn restart_max_hold(&self, start: BootInstant) -> Option<Duration> {
        self.max_hold.inspect(|max_hold| _ = self.set_hold_limit(start.after(*max_hold)))
    }

    fn set_hold_limit(&self, at: BootInstant) -> Result<()> {
        let mut limits = self.limits.lock();
        if self.validity.extend(at) {
            self.validity.cap(at);
            let previous = mem::replace(&mut limits.by_reader[self.index], at);
            if limits.sorted.remove(&(previous, self.index)) {
                limits.sorted.insert((at, self.index));
            }
            limits.sorted.last().map_or(Ok(()), |(latest, _)| self.hold.set_hold_limit(*latest))?;
        }
        check_not_lost(self)
    }

    fn loss(&self) -> Option<LossReason> {
        let loss = self.hold.loss().or_else(|| self.validity.reason().and(Some(LossReason::MaxHold)))?;
        Some(*self.first_loss.get_or_init(|| loss))
    }

    fn lost(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { drop(select(self.hold.lost(), pin!(self.validity.ended())).await) })
    }

    fn verify(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { self.hold.verify().await.and_then(|()| check_not_lost(self)) })
    }

    fn write_record<'a>(&'a self, text: &'a str, durability: Durability) -> BoxFuture<'a, Result<()>> {
        self.hold.write_record(text, durability)
    }

    fn run_done(&self) {
        self.hold.run_done();
    }

    fn detach(&self, _: OwnerId, _: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { Err(no_detach()) })
    }

    fn mark_migrated(&self, _: Epoch) {}

    fn release(self: Arc<Self>) -> Release {
        // This guard is dropped if the future is cancelled or the check fails.
        let guard = LockGuard::new(Arc::clone(&self) as Arc<dyn Hold>);
        Release::Pending(Box::pin(async move {
            // A successful release means that the lock was held until now, which only the server can confirm.
            if self.limits.lock().sorted.len() > 1 {
                guard.verify().await?;
            }
            drop(guard.into_hold());
            if self.remove_guard() { LockGuard::new(Arc::clone(&self.hold)).release().await } else { Ok(()) }
        }))
    }

    fn abandon(self: Arc<Self>) {
        if self.remove_guard() {
            Arc::clone(&self.hold).abandon();
        }
    }
}
