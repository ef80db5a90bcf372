//! What the lab tells an agent, one JSON value a line.

use std::{net::SocketAddr, path::PathBuf};

use serde::{Deserialize, Serialize};

use crate::{
    backend::Backend,
    event::{Feature, How},
};

/// The variable in which an agent finds its [`Setup`].
pub(crate) const SETUP: &str = "FAULT_LAB_AGENT";

/// How an agent reaches its servers, and how it locks.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Setup {
    /// The number of its events.
    pub(crate) agent: u32,
    pub(crate) backend: Backend,
    /// Separated by commas.
    pub(crate) urls: String,
    pub(crate) prefix: String,
    pub(crate) ttl_ms: u64,
    /// Whether its locks store the identity of their holder.
    #[serde(default)]
    pub(crate) is_named: bool,
    pub(crate) store: SocketAddr,
    /// Threads of the runtime.
    pub(crate) threads: usize,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Order {
    pub(crate) number: u64,
    /// In whose name: several agents in one process share a locker.
    pub(crate) agent: u32,
    pub(crate) command: Command,
}

/// What can be done. A guard is known by its agent and its lock.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) enum Command {
    /// Takes part in the contention for `lock` by `tasks` tasks until [`Cease`](Self::Cease).
    Contend {
        lock: String,
        tasks: usize,
        pace: Pace,
    },
    /// Starts one task of the mixed workload, which runs until [`Cease`](Self::Cease).
    Mix {
        features: Vec<Feature>,
        seed: u64,
    },
    /// Makes the mixed workload keep its guards for these keys until they are lost, or until the next `Keep`.
    Keep {
        locks: Vec<String>,
    },
    /// Evicts the holder of `lock`, if it has one.
    Evict {
        lock: String,
        at_once: bool,
    },
    /// Ends the contention, each task after its present round. The answer counts the tasks that ended.
    Cease,
    /// Acquires `lock`, and keeps it.
    Acquire {
        lock: String,
        how: How,
    },
    /// Works under the guard: reads, writes and appends in both stores.
    Work {
        lock: String,
        gap: Gap,
    },
    /// Asks the guard whether it is held.
    IsHeld {
        lock: String,
    },
    Verify {
        lock: String,
    },
    Release {
        lock: String,
    },
    /// Blocks all threads of the runtime for so long, and then asks the guard at once whether it is held.
    Starve {
        lock: String,
        ms: u64,
    },
    /// Moves the slot of `lock` to a cluster of the lock space. Before a step of that, by its number, the process may
    /// halt itself.
    Move {
        lock: String,
        to: String,
        halt: Option<(usize, Halt)>,
    },
    /// Starts jobs at their times by the machine's clock, each run once among all machines. The answer comes when the
    /// last run is over.
    Schedule(Schedule),
    /// Starts a process that outlives this one for some time. The answer is its number.
    Spawn,
    /// Counts the tasks of the runtime.
    Tasks,
    /// Closes the locker and waits for what is under way.
    Close,
}

/// How a contender goes about it.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct Pace {
    pub(crate) how: How,
    /// Milliseconds under the lock.
    pub(crate) hold: u64,
    /// So many milliseconds more at most, by chance.
    pub(crate) jitter: u64,
    /// Milliseconds between two rounds.
    pub(crate) rest: u64,
    /// Rounds at most.
    pub(crate) rounds: u64,
}

/// The jobs of a machine. Each has a run every hour, and no two are due at the same time.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct Schedule {
    pub(crate) jobs: u32,
    /// The first hour and the end of the last, in seconds of the machines' clocks.
    pub(crate) from: u64,
    pub(crate) until: u64,
    /// How many times as fast as others the clocks of the machines run.
    pub(crate) rate: f64,
    /// By which the runs have their lengths.
    pub(crate) seed: u64,
    /// Where the traps are: files with the names of stages. The machine that comes upon one removes it, and dies. A
    /// machine that is to live has none.
    pub(crate) traps: Option<PathBuf>,
}

/// How a mover halts itself.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) enum Halt {
    /// By SIGSTOP.
    Stop,
}

/// What happens between the look at the guard and the write that follows.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) enum Gap {
    None,
    /// The process stops itself by SIGSTOP.
    Stop,
}
