//! The lock crates, as lockctl calls them.

use std::{
    io,
    os::fd::AsFd,
    slice,
    time::{Duration, SystemTime},
};

use futures_util::future::{join_all, select_all};
use lock_any::{
    Address, AnyLocker, Error, ErrorKind, LockGuard, Once, Options, Permit, Result, Run, RunGuard, RunRecord,
};
use lock_file::{FileLocker, Principal};
use tokio::time;

use super::drain::{self, Drained};
use crate::linux::{
    ipc::{FromKeeper, KeeperOrder, Mode, Which, say},
    output::warnings::MAX_CHARS,
    settings,
    sys::process_tree::STUBBORN,
};

pub(crate) async fn connect(order: &KeeperOrder) -> Result<AnyLocker> {
    let address = settings::address(&order.address, order.password.as_deref())?;
    let reason: &str = order.reason.as_deref().unwrap_or_default();
    if let Address::File(directory) = address {
        let socket = io::stdin().as_fd().try_clone_to_owned();
        let socket = socket.map_err(|error| {
            Error::new(ErrorKind::Unavailable, "too many open files").with_source(error).without_effect()
        })?;
        let principal =
            Principal::new(order.guard.id.unsigned_abs(), order.program(), socket).with_reason(reason);
        return Ok(FileLocker::open_for(principal, directory)?.into());
    }
    let options = Options::default().with_prefix(&order.prefix).with_ttl(order.ttl);
    let options = options.with_name(order.program()).with_pid(order.guard.id.unsigned_abs());
    // One round trip is nothing next to starting a command, and a suspended `lockctl` must not block the key for a TTL.
    let options: Options = options.with_direct_handoff(false);
    let (locks, location) = address.connect_and_locate(options.with_reason(reason)).await?;
    say(&FromKeeper::Connected { location: location.chars().take(MAX_CHARS).collect() });
    Ok(locks)
}

pub(crate) enum Acquired {
    Held(Lock),
    /// Another client held the lock for the whole wait. A drain reports the key that it could not acquire.
    Busy(Option<String>),
    Done(RunRecord),
}

pub(crate) enum Lock {
    Alone(LockGuard),
    OfSlot(Permit),
    ForRun(RunGuard),
    /// All keys of a drain.
    Drained(Vec<LockGuard>),
}

impl Lock {
    pub(crate) fn run(&self) -> Option<&str> {
        if let Self::ForRun(run) = self { Some(run.name()) } else { None }
    }

    pub(crate) fn slot(&self) -> Option<usize> {
        if let Self::OfSlot(permit) = self { Some(permit.slot()) } else { None }
    }

    pub(crate) async fn record(&self, outcome: &str, is_done: bool) -> Result<()> {
        match self {
            Self::ForRun(run) if is_done => run.mark_done(outcome).await,
            Self::ForRun(run) => run.mark_failed(outcome).await,
            Self::Alone(_) | Self::OfSlot(_) | Self::Drained(_) => Ok(()),
        }
    }

    /// Returns the guards of all keys. There is at least one.
    pub(crate) fn guards(&self) -> &[LockGuard] {
        match self {
            Self::Alone(guard) => slice::from_ref(guard),
            Self::OfSlot(permit) => slice::from_ref::<LockGuard>(permit),
            Self::ForRun(run) => slice::from_ref::<LockGuard>(run),
            Self::Drained(guards) => guards,
        }
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.guards().iter().map(LockGuard::remaining).min().unwrap_or_default()
    }

    /// Returns a guard whose lock was lost, or else the first.
    pub(crate) fn weakest(&self) -> &LockGuard {
        self.guards().iter().find(|guard| !guard.is_held()).unwrap_or(&self.guards()[0])
    }

    /// Completes when any of the keys is lost.
    pub(crate) async fn lost(&self) {
        select_all(self.guards().iter().map(|guard| Box::pin(guard.lost()))).await;
    }

    pub(crate) async fn release(self) -> Result<()> {
        match self {
            Self::Alone(guard) => guard.release().await,
            Self::OfSlot(permit) => permit.release().await,
            Self::ForRun(run) => run.into_guard().release().await,
            Self::Drained(guards) => {
                join_all(guards.into_iter().rev().map(LockGuard::release)).await.into_iter().collect()
            }
        }
    }
}

/// Acquires what the order asks for, and waits at most `wait` for it.
pub(crate) async fn acquire(
    locks: &AnyLocker,
    order: &KeeperOrder,
    wait: Option<Duration>,
) -> Result<Acquired> {
    if let Some(which) = &order.run {
        return begin(locks, order, which, wait).await;
    }
    let key: &str = &order.key;
    let lock: Option<Lock> = match (order.mode, wait) {
        (Mode::Exclusive, Some(Duration::ZERO)) => locks.try_lock(key).await?.map(Lock::Alone),
        (Mode::Exclusive, Some(time)) => locks.try_lock_for(key, time).await?.map(Lock::Alone),
        (Mode::Exclusive, None) => Some(Lock::Alone(locks.lock(key).await?)),
        (Mode::Shared, Some(Duration::ZERO)) => locks.try_lock_shared(key).await?.map(Lock::Alone),
        (Mode::Shared, Some(time)) => locks.try_lock_shared_for(key, time).await?.map(Lock::Alone),
        (Mode::Shared, None) => Some(Lock::Alone(locks.lock_shared(key).await?)),
        (Mode::OneSlot(count), _) => drain::acquire_slot(locks, key, count, wait).await?.map(Lock::OfSlot),
        (Mode::AllSlots(count), _) => match drain::drain(locks, key, count, wait).await? {
            Drained::All(guards) => Some(Lock::Drained(guards)),
            Drained::Busy(key) => return Ok(Acquired::Busy(Some(key))),
        },
    };
    Ok(lock.map_or(Acquired::Busy(None), Acquired::Held))
}

/// Takes the lock for a run, unless that is done.
async fn begin(
    locks: &AnyLocker,
    order: &KeeperOrder,
    which: &Which,
    wait: Option<Duration>,
) -> Result<Acquired> {
    let run = match which {
        Which::Every { period, offset, is_at_most_once: true } => {
            // The guard process records the start, so that it can report a signal that causes the run to be skipped.
            Run::every_at(*period, *offset).reject_period_change()
        }
        Which::Every { period, offset, .. } => Run::every_at(*period, *offset),
        Which::Named(name) => Run::named(name),
    };
    // The name of the run and the end of its period are told by one look at the clock.
    let run = run.at(SystemTime::now());
    // At the end of the period another run is due, for which this machine is started again.
    let longest = [wait, run.until_next()].into_iter().flatten().min();
    let mut once: Option<Once> = match longest {
        _ if wait == Some(Duration::ZERO) => locks.try_once(&order.key, &run).await?,
        Some(time) => locks.try_once_for(&order.key, &run, time).await?,
        None => Some(locks.once(&order.key, &run).await?),
    };
    // On Kubernetes and S3, taking over from a crashed holder takes one TTL. With a shorter period than that, every
    // call would give up too early, and the job would never run again.
    let left: Duration = wait.unwrap_or(Duration::MAX).saturating_sub(longest.unwrap_or_default());
    if once.is_none() && !left.is_zero() {
        once = time::timeout(left, locks.try_once(&order.key, &run)).await.unwrap_or(Ok(None))?;
    }
    Ok(match once {
        Some(Once::Mine(run)) => Acquired::Held(Lock::ForRun(run)),
        Some(Once::Done(record)) => Acquired::Done(record),
        None => Acquired::Busy(None),
    })
}

/// Waits until nothing is left on the servers, as long as there can be anything.
pub(crate) async fn close(locks: &AnyLocker, order: &KeeperOrder) {
    let _ = time::timeout(order.ttl + STUBBORN, locks.close()).await;
}
