//! Measures an uncontended lock/unlock cycle.

use std::time::Instant;

use lock_file::FileLocker;

const CYCLES: u32 = 10_000;

fn main() {
    for parent in ["/dev/shm", "/var/tmp"] {
        let Ok(directory) = tempfile::tempdir_in(parent) else { continue };
        let locks = FileLocker::open(directory.path()).expect("a local directory");
        let mut rounds: Vec<_> = (0..21)
            .map(|_| {
                let start = Instant::now();
                (0..CYCLES).for_each(|_| drop(locks.try_lock_now("orders/42").expect("it is free")));
                start.elapsed() / CYCLES
            })
            .collect();
        rounds.sort_unstable();
        println!("acquire and release in {parent}: {:?}, the median of {} rounds", rounds[10], rounds.len());
    }
}
