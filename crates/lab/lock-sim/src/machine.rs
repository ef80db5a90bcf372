//! Simulated clocks and random numbers.
//!
//! `clock_gettime` and `getrandom` replace the C library's functions for every crate in this binary. The locks
//! therefore need no changes: their deadlines, tokio, `rand` and the hashers of `std` all call these functions. Until
//! [`simulate`] is called, both forward to the kernel.

use std::cell::{Cell, RefCell};

use crate::rng::Rng;

thread_local! {
    static RNG: RefCell<Option<Rng>> = const { RefCell::new(None) };
    static CLOCKS: Cell<Clocks> = const { Cell::new(Clocks { boot: 0, wall: 0 }) };
    /// How many times a clock was read since it was set.
    static READS: Cell<u64> = const { Cell::new(0) };
}

/// The clocks of one machine, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clocks {
    pub(crate) boot: u64,
    pub(crate) wall: u64,
}

/// From now on, the clocks return the time passed to [`set`], and random numbers come from `rng`.
pub(crate) fn simulate(rng: Rng) {
    RNG.set(Some(rng));
}

/// Makes the kernel kill this process after `seconds` of CPU time, which doesn't depend on how busy the machine is. A
/// deadlock uses no CPU time, so the process is also killed after ten times as much wall-clock time.
pub(crate) fn kill_after(seconds: u32) {
    let limit = libc::rlimit { rlim_cur: seconds.into(), rlim_max: seconds.into() };
    // SAFETY: `setrlimit` only reads `limit`, and `alarm` has no preconditions.
    unsafe {
        libc::setrlimit(libc::RLIMIT_CPU, &limit);
        libc::alarm(10 * seconds);
    }
}

pub(crate) fn set(clocks: Clocks) {
    CLOCKS.set(clocks);
    READS.set(0);
}

/// Returns a clock's time. Each call advances it slightly, so that no two readings are equal.
#[cfg(target_os = "linux")]
fn read(clock: libc::clockid_t) -> u64 {
    let clocks = CLOCKS.get();
    let reads = READS.get() + 1;
    READS.set(reads);
    let now = if clock == libc::CLOCK_REALTIME { clocks.wall } else { clocks.boot };
    now + 10 * reads.min(99_999)
}

#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    if RNG.with_borrow(Option::is_none) {
        // SAFETY: the caller's arguments are forwarded unchanged, and the kernel validates them.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as libc::c_int };
    }
    let now = read(clock);
    let now = libc::timespec {
        tv_sec: (now / 1_000_000_000) as libc::time_t,
        tv_nsec: (now % 1_000_000_000) as libc::c_long,
    };
    // SAFETY: the caller guarantees that `time` is valid for writes.
    unsafe { time.write(now) };
    0
}

#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(
    buffer: *mut libc::c_void,
    length: libc::size_t,
    flags: libc::c_uint,
) -> libc::ssize_t {
    RNG.with_borrow_mut(|rng| {
        let Some(rng) = rng else {
            // SAFETY: the caller's arguments are forwarded unchanged, and the kernel validates them.
            return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as libc::ssize_t };
        };
        for offset in 0..length {
            // SAFETY: the caller guarantees that `buffer` is valid for writes of `length` bytes.
            unsafe { buffer.cast::<u8>().add(offset).write(rng.next_u64() as u8) };
        }
        length as libc::ssize_t
    })
}
