//! The clock for deadlines, which keeps advancing while the machine is suspended, and a timer on that clock.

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

/// A point in time that can be sent to other processes on the same machine.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Instant(u64);

impl Instant {
    /// An instant that is never reached.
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

    /// Converts to hundredths of a second, the unit of process start times in `/proc`.
    pub(crate) fn ticks(self) -> u64 {
        self.0 / 10_000_000
    }

    /// Returns the time elapsed since `earlier`, or zero if that is later.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// The lease of a lock. The keeper maintains it and reports it to the guard.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Lease {
    ttl: Duration,
    /// When another client may acquire the lock. It is [`Instant::NEVER`] for a file lock.
    pub(crate) until: Instant,
    /// How long the lock is valid after a renewal. Servers such as ZooKeeper may grant less than the TTL.
    pub(crate) validity: Duration,
}

impl Lease {
    pub(crate) fn new(ttl: Duration, until: Instant) -> Self {
        let mut lease = Self { ttl, until, validity: Duration::ZERO };
        lease.renew(until);
        lease
    }

    pub(crate) fn renew(&mut self, until: Instant) {
        self.until = self.until.max(until);
        self.validity = self.validity.max(self.until.since(Instant::now()).min(self.ttl));
    }

    /// Limits the lease to one more TTL, because it is no longer being renewed.
    pub(crate) fn stop_renewing(&mut self) {
        self.until = self.until.min(Instant::now().after(self.ttl));
    }

    /// Returns when to kill all remaining processes. This leaves a margin, because with thirty busy processes on two
    /// CPUs, each step of killing them can be delayed by half a second.
    pub(crate) fn kill_at(&self) -> Instant {
        self.kill_before(self.until)
    }

    /// Like [`kill_at`](Self::kill_at), for a lock that another client can acquire at `free`.
    pub(crate) fn kill_before(&self, free: Instant) -> Instant {
        free.before(self.validity / 10)
    }
}

/// A timer that becomes readable at a given instant. Unlike the timeout of `poll`, it also fires if that instant passed
/// while the machine was suspended.
#[derive(Debug)]
pub(crate) struct Alarm(OwnedFd);

impl Alarm {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?))
    }

    /// Sets the alarm for `at`, replacing its previous time.
    pub(crate) fn set(&self, at: Instant) -> io::Result<()> {
        const SECOND: u64 = 1_000_000_000;
        let zero = Timespec { tv_sec: 0, tv_nsec: 0 };
        // Zero disarms the timer, so it is only used for an instant beyond the clock's range.
        let at = if at == Instant::NEVER { 0 } else { at.0.max(1) };
        let it_value = Timespec { tv_sec: (at / SECOND).cast_signed(), tv_nsec: (at % SECOND).cast_signed() };
        timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &Itimerspec { it_interval: zero, it_value })?;
        Ok(())
    }

    /// Blocks until the alarm fires. Another thread can change its time meanwhile.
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
