//! What the guard process and the keeper process say to each other: one line of JSON each, through pipes.

use std::{io, os::fd::AsFd, time::Duration};

use lock_any::RunRecord;
use serde::{Deserialize, Serialize};

use super::{
    output::exit::ExitReason,
    sys::{
        clock::{Instant, Lease},
        procfs::Process,
    },
};

/// The first line to the keeper. It goes through the pipe, since everybody can read a command line.
#[derive(Deserialize, Serialize)]
pub(super) struct KeeperOrder {
    pub(super) address: String,
    pub(super) password: Option<String>,
    pub(super) key: String,
    pub(super) prefix: String,
    pub(super) ttl: Duration,
    /// How long to wait for another holder; for ever if there is nothing.
    pub(super) wait: Option<Duration>,
    pub(super) mode: Mode,
    /// What all that the command starts has in its environment.
    pub(super) cookie: String,
    pub(super) guard: Process,
    /// The name of the command, or `None` for `lockctl hold`.
    pub(super) command: Option<String>,
    pub(super) reason: Option<String>,
    /// Whether somebody wants to read who has the lock while this one waits.
    pub(super) is_watched: bool,
    pub(super) run: Option<Which>,
}

impl KeeperOrder {
    /// Returns the name that other clients see as the holder.
    pub(super) fn program(&self) -> &str {
        self.command.as_deref().unwrap_or("lockctl hold")
    }
}

/// What to acquire.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(super) enum Mode {
    Exclusive,
    Shared,
    /// One slot of a semaphore that has this many.
    OneSlot(usize),
    /// Every slot of a semaphore that has this many.
    AllSlots(usize),
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum Which {
    Every { period: Duration, offset: Duration, is_at_most_once: bool },
    Named(String),
}

impl Which {
    /// Returns the name of this run if the record `last` leaves it undone for good. That happens to named runs only.
    pub(super) fn passed_over_by(&self, last: &RunRecord) -> Option<String> {
        let Self::Named(name) = self else { return None };
        (!last.is_of(name)).then(|| name.trim().to_owned())
    }
}

/// Later lines to the keeper. The end of the pipe is the death of the guard.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum ToKeeper {
    /// The command is about to run as this process, which leads a process group of its own or not. The guard had the
    /// `strangers` before.
    Started { command: Process, leads_group: bool, strangers: Vec<Process> },
    /// That process was reaped, so its id may be given to another.
    Reaped,
    /// Record the run with this outcome: as done, or as failed and still to be done.
    Record { outcome: String, is_done: bool },
    /// Give the lock back, or the place in the queue.
    Release,
    /// Let the lease end by itself, or keep a lock that has none, until these are gone, which cannot be killed.
    Forsake(Vec<Process>),
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum FromKeeper {
    /// The URL of the servers, including what came from the environment, but without credentials.
    Connected {
        location: String,
    },
    Held {
        lease: Lease,
        token: u64,
        slot: Option<usize>,
        run: Option<String>,
    },
    /// The run is done already, as the record tells. Or the record names another run that is not earlier, and the run
    /// that was wanted, `passed_over`, is not done.
    Done {
        record: String,
        passed_over: Option<String>,
    },
    /// The run is recorded, and the lock held until then.
    Recorded {
        until: Instant,
    },
    Renewed {
        until: Instant,
    },
    /// The lock was lost. If it was broken without `--now`, no other client can acquire it before `locked_until`. A
    /// second message without that time follows if the command is still running when the key may be free.
    Lost {
        why: String,
        locked_until: Option<Instant>,
    },
    Waiting {
        holder: Option<String>,
    },
    /// Another holds the lock: who, as far as the servers know.
    Busy {
        holder: Option<String>,
    },
    Released,
    /// A line for standard error, which the keeper does not have.
    Warning(String),
    /// Something failed; `code` is for the shell, and `has_effect` tells whether it may have been done all the same.
    Failed {
        code: u8,
        why: String,
        has_effect: bool,
    },
}

/// Tells the guard, if the guard is there and has read the earlier messages.
pub(super) fn say(what: &FromKeeper) {
    // A pipe takes so much whole or not at all, and this is never longer: keys are shortened in errors.
    let _ = rustix::io::write(io::stdout().as_fd(), &line(what));
}

pub(super) fn line(what: &FromKeeper) -> Vec<u8> {
    let mut line = serde_json::to_vec(what).expect("it has texts and numbers only");
    line.push(b'\n');
    line
}

pub(super) fn fail(refusal: ExitReason) {
    let ExitReason { code, why, has_effect, .. } = refusal;
    say(&FromKeeper::Failed { code, why: why.chars().take(500).collect(), has_effect });
}
