//! Measures how much slower than normal the machine is.
//!
//! The kernel wakes a sleeping thread promptly even under heavy load, so a ticker does not notice load. This measures
//! how long it takes to get a fixed amount of CPU time instead. That is 1 on an idle machine, and 3 if every core has
//! two other threads to run.

use std::{
    num::NonZero,
    sync::{Arc, Mutex, Weak},
    thread,
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const SAMPLE_WORK: Duration = Duration::from_millis(15);

pub(crate) fn cores() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get)
}

/// Returns the slowdown that a workload on all cores sees right now.
pub(crate) fn measure() -> f64 {
    let work = Duration::from_millis(300);
    let started = Instant::now();
    thread::scope(|scope| (0..cores()).for_each(|_| _ = scope.spawn(|| compute(work))));
    started.elapsed().div_duration_f64(work)
}

/// Samples the slowdown in the background until it is dropped.
pub(super) struct Monitor(Arc<Mutex<Vec<Sample>>>);

struct Sample {
    taken_at: Instant,
    slowdown: f64,
}

impl Monitor {
    pub(super) fn start() -> Self {
        let samples: Arc<Mutex<Vec<Sample>>> = Arc::default();
        let shared: Weak<Mutex<Vec<Sample>>> = Arc::downgrade(&samples);
        thread::spawn(move || {
            while let Some(samples) = shared.upgrade() {
                // Counting from the planned end of the sleep also detects a virtual machine that was paused.
                let due = Instant::now() + SAMPLE_INTERVAL;
                thread::sleep(SAMPLE_INTERVAL);
                compute(SAMPLE_WORK);
                let slowdown: f64 = due.elapsed().div_duration_f64(SAMPLE_WORK);
                samples.lock().expect("no thread panics").push(Sample { taken_at: Instant::now(), slowdown });
            }
        });
        Self(samples)
    }

    /// Returns the average slowdown since `start`, or 1 if there is no sample yet.
    pub(super) fn average_since(&self, start: Instant) -> f64 {
        let samples = self.0.lock().expect("no thread panics");
        let recent =
            || samples.iter().filter(|sample| sample.taken_at >= start).map(|sample| sample.slowdown);
        (recent().sum::<f64>() / recent().count().max(1) as f64).max(1.0)
    }
}

/// Uses `work` of CPU time on this thread.
fn compute(work: Duration) {
    let used =
        || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("CPU time is not negative");
    let end: Duration = used() + work;
    while used() < end {}
}
