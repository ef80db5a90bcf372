//! The system-wide monotonic clock, and the CPU time of this process.

use std::time::Duration;

use rustix::time::{ClockId, Timespec, clock_gettime};

/// Returns the nanoseconds since boot. Other processes, including those in other languages, read the same clock.
pub(crate) fn now() -> u64 {
    nanoseconds(clock_gettime(ClockId::Monotonic))
}

/// Returns the user and system CPU time of all threads of this process.
pub(crate) fn cpu() -> Duration {
    Duration::from_nanos(nanoseconds(clock_gettime(ClockId::ProcessCPUTime)))
}

fn nanoseconds(time: Timespec) -> u64 {
    let seconds = u64::try_from(time.tv_sec).expect("the clock is not negative");
    let nanos = u64::try_from(time.tv_nsec).expect("the nanoseconds are not negative");
    seconds * 1_000_000_000 + nanos
}
