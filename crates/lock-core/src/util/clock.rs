//! The clock used for all deadlines. It is never stepped, and it keeps running while the machine is suspended.

use std::time::Duration;

/// The longest that a task may sleep while it waits for a [`BootInstant`].
///
/// Tokio's timers do not advance while the machine is suspended. Waking up to read the boot clock limits how late the
/// task can be after a resume.
pub(crate) const MAX_SLEEP: Duration = Duration::from_secs(1);

/// An instant on the boot clock, in nanoseconds.
///
/// `std::time::Instant` does not advance while a Linux machine is suspended
/// ([rust-lang/rust#87906](https://github.com/rust-lang/rust/issues/87906)), so a laptop that wakes up would still
/// consider a lock held hours after it expired. `BootInstant` reads `CLOCK_BOOTTIME` on Linux, and the monotonic clock
/// on systems without a boot clock. On Linux, you can compare instants from different processes on the same machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BootInstant(u64);

impl BootInstant {
    /// An instant that is never reached.
    pub const NEVER: Self = Self(u64::MAX);

    /// Returns the current instant.
    #[must_use]
    pub fn now() -> Self {
        Self(imp::nanos())
    }

    /// Returns the nanoseconds since the clock's arbitrary origin.
    #[must_use]
    pub fn as_nanos(self) -> u64 {
        self.0
    }

    pub(crate) const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the time from `earlier` to `self`, or zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns the instant that is `time` later, or [`NEVER`](Self::NEVER) on overflow.
    #[must_use]
    pub fn after(self, time: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)))
    }
}

#[cfg(unix)]
mod imp {
    use rustix::time::{ClockId, clock_gettime};

    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: ClockId = ClockId::Boottime;
    // On Apple systems, the monotonic clock keeps running while the machine is suspended.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: ClockId = ClockId::Monotonic;

    pub(super) fn nanos() -> u64 {
        let now = clock_gettime(CLOCK);
        let seconds = u64::try_from(now.tv_sec).expect("the boot clock starts at zero");
        seconds * 1_000_000_000 + u64::try_from(now.tv_nsec).expect("nanoseconds are not negative")
    }
}

#[cfg(not(unix))]
mod imp {
    use std::{sync::LazyLock, time::Instant};

    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

    pub(super) fn nanos() -> u64 {
        // Adds 1 so that no instant is zero.
        u64::try_from(ORIGIN.elapsed().as_nanos()).unwrap_or(u64::MAX - 1) + 1
    }
}
