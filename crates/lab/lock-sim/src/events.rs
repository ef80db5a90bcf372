//! Assigns an ID to every fault and worker action in a run.
//!
//! A run can skip events, which is how a failure is reduced to the few events that cause it.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use anyhow::{Context, Error, Result};

thread_local! {
    static EVENTS: RefCell<Events> = RefCell::default();
}

/// A source of events. Each source numbers its events independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    /// The schedule of faults.
    Faults,
    /// The requests on a connection, each of which can trigger a fault.
    Requests(u32),
    /// A worker task.
    Worker(u32),
}

/// An event's source, and its sequence number within that source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Event(Source, u32);

#[derive(Default)]
struct Events {
    counts: BTreeMap<Source, u32>,
    only: Option<BTreeSet<Event>>,
    happened: Vec<Event>,
}

/// Skips all events except these.
pub(crate) fn allow_only(events: BTreeSet<Event>) {
    EVENTS.with_borrow_mut(|all| all.only = Some(events));
}

/// Counts an event, and returns whether it happens.
pub(crate) fn happens(source: Source) -> bool {
    EVENTS.with_borrow_mut(|all| {
        let count = all.counts.entry(source).or_default();
        *count += 1;
        let event = Event(source, *count);
        let happens = all.only.as_ref().is_none_or(|only| only.contains(&event));
        if happens {
            all.happened.push(event);
        }
        happens
    })
}

/// Returns the events that have happened so far.
pub(crate) fn happened() -> Vec<Event> {
    EVENTS.with_borrow(|all| all.happened.clone())
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(source, number) = self;
        match source {
            Source::Faults => write!(f, "f{number}"),
            Source::Requests(connection) => write!(f, "c{connection}.{number}"),
            Source::Worker(worker) => write!(f, "w{worker}.{number}"),
        }
    }
}

impl FromStr for Event {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (kind, rest) = text.split_at_checked(1)?;
            let (id, number) = rest.split_once('.').unwrap_or(("0", rest));
            let id = id.parse().ok()?;
            let source = match kind {
                "f" => Source::Faults,
                "c" => Source::Requests(id),
                "w" => Source::Worker(id),
                _ => return None,
            };
            Some(Self(source, number.parse().ok()?))
        };
        parse().with_context(|| format!("{text:?} is not an event ID such as f3 or w1.20"))
    }
}
