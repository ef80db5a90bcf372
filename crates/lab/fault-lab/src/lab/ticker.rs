//! Detects faults of the machine that the lab did not inject.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, SystemTime},
};

use crate::{
    event::{Event, EventKind, Invariant, LAB, MS, now},
    history::History,
};

/// The two clocks can also appear to differ because the thread was preempted between reading them.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(250);

/// Records the periods in which the lab itself got no CPU time, and jumps of the wall clock, until it is dropped.
pub(crate) struct Ticker {
    stop: Arc<AtomicBool>,
}

impl Ticker {
    pub(crate) fn start(history: &Arc<History>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let history = Arc::clone(history);
        thread::spawn(move || {
            let mut last = now();
            let mut last_wall = SystemTime::now();
            while !stopped.load(Ordering::Relaxed) {
                // why: the ticker measures how late it is woken
                thread::sleep(Duration::from_millis(10));
                let (at, wall) = (now(), SystemTime::now());
                let nanos = at - last;
                if let Some(jump) = clock_jump(last_wall + Duration::from_nanos(nanos), wall) {
                    let text = format!("the machine's wall clock is steady, but it jumped by {jump:.1?}");
                    history.record(EventKind::Expected { invariant: Invariant::Valid, holds: false, text });
                }
                (last, last_wall) = (at, wall);
                if nanos > 50 * MS {
                    history.add(Event { at, agent: LAB, kind: EventKind::Starved { nanos } });
                }
            }
        });
        Self { stop }
    }
}

impl Drop for Ticker {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Returns how far the wall clock has jumped in either direction, as it does when a virtual machine is restored.
///
/// A jump changes when servers expire leases. Even etcd can revoke them seconds late (etcd-io/etcd#12291).
fn clock_jump(expected: SystemTime, actual: SystemTime) -> Option<Duration> {
    let difference = actual.duration_since(expected).unwrap_or_else(|behind| behind.duration());
    (difference > CLOCK_TOLERANCE).then_some(difference)
}

#[cfg(test)]
mod tests {
    use super::{CLOCK_TOLERANCE, SystemTime, clock_jump};

    #[test]
    fn clock_jumps_are_detected_in_both_directions() {
        let (expected, jump) = (SystemTime::now(), CLOCK_TOLERANCE * 2);
        assert_eq!(clock_jump(expected, expected + jump), Some(jump));
        assert_eq!(clock_jump(expected, expected - jump), Some(jump));
        assert_eq!(clock_jump(expected, expected + CLOCK_TOLERANCE), None);
    }
}
