//! All events of one run, in the order in which the lab received them.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use parking_lot::{Condvar, Mutex};

use crate::event::{Event, EventKind, LAB, now};

#[derive(Debug, Default)]
pub(crate) struct History {
    events: Mutex<Vec<Event>>,
    appended: Condvar,
}

impl History {
    pub(crate) fn add(&self, event: Event) {
        self.events.lock().push(event);
        self.appended.notify_all();
    }

    /// Records an event of the lab itself.
    pub(crate) fn record(&self, kind: EventKind) {
        self.add(Event { at: now(), agent: LAB, kind });
    }

    pub(crate) fn len(&self) -> usize {
        self.events.lock().len()
    }

    pub(crate) fn snapshot(&self) -> Vec<Event> {
        self.events.lock().clone()
    }

    pub(crate) fn take(&self) -> Vec<Event> {
        std::mem::take(&mut self.events.lock())
    }

    /// Waits at most `timeout` until `find` returns `Some` for an event, starting at the index `from`.
    pub(crate) fn wait<T>(
        &self,
        description: &str,
        from: usize,
        timeout: Duration,
        mut find: impl FnMut(&Event) -> Option<T>,
    ) -> Result<T> {
        let deadline = Instant::now() + timeout;
        let mut events = self.events.lock();
        let mut next = from;
        loop {
            while next < events.len() {
                if let Some(found) = find(&events[next]) {
                    return Ok(found);
                }
                next += 1;
            }
            if self.appended.wait_until(&mut events, deadline).timed_out() && next >= events.len() {
                bail!("waited {timeout:?} for {description}");
            }
        }
    }

    /// Waits for `count` successful lock cycles, starting at the event with the index `from`.
    pub(crate) fn wait_for_cycles(
        &self,
        description: &str,
        from: usize,
        count: usize,
        timeout: Duration,
    ) -> Result<()> {
        let mut seen = HashSet::new();
        self.wait(description, from, timeout, |event| {
            if let EventKind::Released { attempt, error: None } = event.kind {
                seen.insert(attempt);
            }
            (seen.len() >= count).then_some(())
        })
    }
}
