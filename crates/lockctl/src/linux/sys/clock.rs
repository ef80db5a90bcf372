//! The clock of deadlines, which counts the time that the machine sleeps, and an alarm on it.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    time::Duration,
};

use lock_any::lock_core::backend::BootInstant;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use serde::{Deserialize, Serialize};

/// An instant that the processes of one machine understand alike.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Instant(u64);

impl Instant {
    /// One that never comes.
    pub(crate) const NEVER: Self = Self(u64::MAX);

    pub(crate) fn now() -> Self {
        Self(BootInstant::now().as_nanos())
    }

    pub(crate) fn after(self, time: Duration) -> Self {
        Self(self.0.saturating_add(nanos(time)))
    }

    pub(crate) fn before(self, time: Duration) -> Self {
        if self == Self::NEVER { self } else { Self(self.0.saturating_sub(nanos(time))) }
    }

    /// The same as `/proc` tells when a process began: in hundredths of a second.
    pub(crate) fn ticks(self) -> u64 {
        self.0 / 10_000_000
    }

    /// The time from `earlier` to this, or none if that is later.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// The lease of a lock, as the keeper has it and the guard hears of it.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Lease {
    ttl: Duration,
    /// When the lock may be another's; never for a lock on files.
    pub(crate) until: Instant,
    /// How long the lock is certain after a renewal: servers such as ZooKeeper may grant less than the TTL.
    pub(crate) certain: Duration,
}

impl Lease {
    pub(crate) fn new(ttl: Duration, until: Instant) -> Self {
        let mut lease = Self { ttl, until, certain: Duration::ZERO };
        lease.renew(until);
        lease
    }

    pub(crate) fn renew(&mut self, until: Instant) {
        self.until = self.until.max(until);
        self.certain = self.certain.max(self.until.since(Instant::now()).min(self.ttl));
    }

    /// Notes that nobody renews the lease any more.
    pub(crate) fn end(&mut self) {
        self.until = self.until.min(Instant::now().after(self.ttl));
    }

    /// Returns when everything is killed that still runs. With thirty busy processes on two processors each step of
    /// that may wait for half a second.
    pub(crate) fn kill_at(&self) -> Instant {
        self.kill_before(self.until)
    }

    /// Like [`kill_at`](Self::kill_at), for a lock that another client can acquire at `free`.
    pub(crate) fn kill_before(&self, free: Instant) -> Instant {
        free.before(self.certain / 10)
    }
}

/// Becomes readable at an instant, also one that passed while the machine slept: `poll` alone would go on waiting.
#[derive(Debug)]
pub(crate) struct Alarm(OwnedFd);

impl Alarm {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?))
    }

    /// Sets it for `at`, instead of what it was set for.
    pub(crate) fn set(&self, at: Instant) -> io::Result<()> {
        const SECOND: u64 = 1_000_000_000;
        let none = Timespec { tv_sec: 0, tv_nsec: 0 };
        // Zero would turn it off, and so does what is farther away than the clock can tell.
        let at = if at == Instant::NEVER { 0 } else { at.0.max(1) };
        let it_value = Timespec { tv_sec: (at / SECOND).cast_signed(), tv_nsec: (at % SECOND).cast_signed() };
        timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &Itimerspec { it_interval: none, it_value })?;
        Ok(())
    }

    /// Holds up this thread until the alarm goes off, also if another thread sets it meanwhile.
    pub(crate) fn wait(&self) -> io::Result<()> {
        rustix::io::read(&self.0, &mut [0; 8])?;
        Ok(())
    }
}

impl AsFd for Alarm {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
