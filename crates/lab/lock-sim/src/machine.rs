//! What a program asks its machine for, in place of the system's: clocks and random numbers.
//!
//! The two functions here take the place of those of the C library, for this program and all crates in it. So the locks
//! need no change: their deadlines, tokio, `rand` and the hashes of `std` all end here. Until [`simulate`] is called,
//! they do what the system does.

use std::cell::{Cell, RefCell};

use crate::rng::Dice;

thread_local! {
    static DICE: RefCell<Option<Dice>> = const { RefCell::new(None) };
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

/// From now on, the clocks say what [`set`] tells them, and random numbers follow from `dice`.
pub(crate) fn simulate(dice: Dice) {
    DICE.set(Some(dice));
}

/// Has the system kill this program after so many seconds of a processor, of which a busy machine may give it few. A
/// deadlock takes none, and is ended after ten times as long.
pub(crate) fn end_after(seconds: u32) {
    let limit = libc::rlimit { rlim_cur: seconds.into(), rlim_max: seconds.into() };
    // SAFETY: the one only reads the limit, and the other has no conditions.
    unsafe {
        libc::setrlimit(libc::RLIMIT_CPU, &limit);
        libc::alarm(10 * seconds);
    }
}

pub(crate) fn set(clocks: Clocks) {
    CLOCKS.set(clocks);
    READS.set(0);
}

/// Returns the time of a clock, a little later at each call: no two answers are the same.
#[cfg(target_os = "linux")]
fn read(clock: libc::clockid_t) -> u64 {
    let (clocks, reads) = (CLOCKS.get(), READS.get() + 1);
    READS.set(reads);
    let now = if clock == libc::CLOCK_REALTIME { clocks.wall } else { clocks.boot };
    now + 10 * reads.min(99_999)
}

#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    if DICE.with_borrow(Option::is_none) {
        // SAFETY: the arguments are those of the caller, and the system checks them.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as libc::c_int };
    }
    let now = read(clock);
    let now = libc::timespec {
        tv_sec: (now / 1_000_000_000) as libc::time_t,
        tv_nsec: (now % 1_000_000_000) as libc::c_long,
    };
    // SAFETY: the caller gives a place for the time.
    unsafe { time.write(now) };
    0
}

#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(
    to: *mut libc::c_void,
    length: libc::size_t,
    flags: libc::c_uint,
) -> libc::ssize_t {
    DICE.with_borrow_mut(|dice| {
        let Some(dice) = dice else {
            // SAFETY: the arguments are those of the caller, and the system checks them.
            return unsafe { libc::syscall(libc::SYS_getrandom, to, length, flags) as libc::ssize_t };
        };
        for at in 0..length {
            // SAFETY: the caller gives a place for `length` bytes.
            unsafe { to.cast::<u8>().add(at).write(dice.number() as u8) };
        }
        length as libc::ssize_t
    })
}
