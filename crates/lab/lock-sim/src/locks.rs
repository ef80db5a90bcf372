//! The locks that can be simulated, and how each run uses them.

use std::{io, time::Duration};

use clap::ValueEnum;
use lock_core::{AnyLocker, Locker, Options, Result, backend::BoxFuture};
use lock_redis_common::Target;
use lock_redlock::RedlockLocker;
use lock_setnx::SetnxLocker;
use serde::Deserialize;

use crate::{queue::Queues, rng::Rng, stream::Stream, workload::Workload};

/// 2026-12-22, in microseconds.
const EPOCH: u64 = 1_797_897_600_000_000;

/// A TTL and a request timeout, in milliseconds.
const SHORT_LEASES: (u64, u64) = (1200, 200);
const LONG_LEASES: (u64, u64) = (10_000, 500);

/// A backend and its workload. Each workload has its own name, so that adding one doesn't change the runs of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Lock {
    /// lock-setnx, on a single Redis server.
    Setnx,
    /// lock-redlock, on several independent Redis servers.
    Redlock,
    /// The queue and session code that lock-etcd and lock-zk share.
    Queue,
    /// Like setnx, with readers and writers.
    SetnxShared,
    /// Like setnx, with a semaphore.
    SetnxPermits,
    /// Like queue, with readers and writers.
    QueueShared,
    /// Like setnx, with holders that exceed a maximum hold time.
    SetnxMaxHold,
    /// Like queue, with holders that exceed a maximum hold time.
    QueueMaxHold,
    /// Like setnx, with many brief holders of one key, which pass it on without the background thread.
    SetnxBrief,
    /// Like setnx, with locks that are detached, and resumed by any worker.
    SetnxDetach,
    /// Like setnx, setnx-shared or setnx-permits, on a server that is flushed, or restarts with old or no data.
    SetnxDataLoss,
    /// Like setnx-data-loss, with lagging replicas that are promoted. The old primary can keep running.
    SetnxFailover,
    /// Like redlock, but any number of servers can lose their data at the same time.
    RedlockDataLoss,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Backend {
    Setnx,
    Redlock,
    Queue,
}

impl Lock {
    fn parts(self, rng: &mut Rng) -> (Backend, Workload) {
        match self {
            Self::Setnx | Self::SetnxMaxHold | Self::SetnxBrief => (Backend::Setnx, Workload::Exclusive),
            Self::SetnxDataLoss | Self::SetnxFailover => {
                let workloads =
                    [Workload::Exclusive, Workload::Exclusive, Workload::ReadWrite, Workload::Permits];
                (Backend::Setnx, rng.one_of(&workloads))
            }
            Self::Redlock | Self::RedlockDataLoss => (Backend::Redlock, Workload::Exclusive),
            Self::Queue | Self::QueueMaxHold => (Backend::Queue, Workload::Exclusive),
            Self::SetnxShared => (Backend::Setnx, Workload::ReadWrite),
            Self::SetnxDetach => (Backend::Setnx, Workload::Detach),
            Self::SetnxPermits => (Backend::Setnx, Workload::Permits),
            Self::QueueShared => (Backend::Queue, Workload::ReadWrite),
        }
    }

    /// Returns the name that `--lock` accepts.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) backend: Backend,
    pub(crate) workload: Workload,
    pub(crate) servers: usize,
    pub(crate) processes: usize,
    /// The number of tasks in each process.
    pub(crate) workers: u32,
    /// The number of keys, or of permits.
    pub(crate) keys: usize,
    /// One in this many locks is held for seconds.
    pub(crate) long_holds: u64,
    /// Whether most locks are released immediately.
    pub(crate) has_brief_holds: bool,
    /// The number of rounds of faults. A stuck waiter can only be detected in the calm period between two rounds.
    pub(crate) rounds: u64,
    /// In milliseconds, like `request_timeout`.
    pub(crate) ttl: u64,
    pub(crate) request_timeout: u64,
    /// The maximum hold time, in milliseconds.
    pub(crate) max_hold: Option<u64>,
    /// A process that uses short leases, whatever the others use.
    pub(crate) short_leases: Option<usize>,
    /// A process that evicts holders instead of acquiring locks.
    pub(crate) operator: Option<usize>,
    /// Whether faults only affect a minority of the servers. If so, no acquire may fail and no lock may be lost.
    pub(crate) spares_majority: bool,
    /// Whether the servers can forget a held lock, so that only the gate prevents a second holder. Old data also brings
    /// back locks and waiters, so such a run doesn't check for leaks or short delays.
    pub(crate) loses_data: bool,
    /// The number of replicas of each server.
    pub(crate) replicas: usize,
    /// Whether the servers use an append-only file.
    pub(crate) has_aof: bool,
    /// The initial time of the clocks, in microseconds.
    pub(crate) epoch: u64,
}

impl Scenario {
    pub(crate) fn choose(lock: Lock, rng: &mut Rng) -> Self {
        // Short leases produce more events per second, and long ones expose leaks.
        let (ttl, request_timeout) = rng.one_of(&[SHORT_LEASES, LONG_LEASES]);
        let (backend, workload): (Backend, Workload) = lock.parts(rng);
        let mut scenario = Self {
            backend,
            workload,
            servers: if backend == Backend::Redlock { rng.one_of(&[3, 3, 5]) } else { 1 },
            processes: rng.one_of(&[1, 2, 3, 3]),
            // Requests are only batched if many are in flight.
            workers: rng.one_of(&[1, 1, 2, 2, 3, 3, 4, 16]),
            keys: rng.one_of(&[1, 2, 3]),
            long_holds: rng.one_of(&[3, 50, 500]),
            has_brief_holds: lock == Lock::SetnxBrief,
            rounds: rng.one_of(&[4, 12]),
            ttl,
            request_timeout,
            max_hold: None,
            // Waiters on a single server only trust the notification of a grant if it has no log.
            has_aof: backend == Backend::Queue
                || matches!(lock, Lock::SetnxShared | Lock::SetnxPermits)
                || rng.one_in(2),
            loses_data: matches!(lock, Lock::SetnxDataLoss | Lock::SetnxFailover | Lock::RedlockDataLoss),
            replicas: if lock == Lock::SetnxFailover { rng.one_of(&[1, 2]) } else { 0 },
            spares_majority: lock == Lock::Redlock && rng.one_in(6),
            epoch: EPOCH,
            short_leases: None,
            operator: None,
        };
        if matches!(lock, Lock::SetnxMaxHold | Lock::QueueMaxHold) {
            // Only with short leases does a long hold last for a TTL beyond its limit.
            (scenario.ttl, scenario.request_timeout) = SHORT_LEASES;
            scenario.max_hold = Some(rng.between(scenario.ttl / 4, scenario.ttl * 3 / 4));
            scenario.long_holds = rng.one_of(&[3, 10]);
        }
        if scenario.has_brief_holds {
            // A relay ends whenever another process is waiting.
            (scenario.processes, scenario.workers, scenario.keys) = (rng.one_of(&[1, 1, 2]), 8, 1);
            scenario.long_holds = 500;
        }
        if scenario.loses_data {
            // A server that has lost everything can't know of a longer TTL than its client's, or of an eviction.
            return Self { processes: rng.one_of(&[2, 3]), ..scenario };
        }
        if scenario.processes > 1 && rng.one_in(2) {
            scenario.short_leases = Some(rng.index(scenario.processes));
        }
        // etcd and ZooKeeper implement evictions in code that isn't simulated. On Redlock, an evicted holder can keep
        // a minority of the votes until it notices, so its successor can't tolerate the loss of another minority.
        if backend != Backend::Queue && !scenario.spares_majority && rng.one_in(3) {
            scenario.operator = Some(scenario.processes);
            scenario.processes += 1;
        }
        scenario
    }

    /// Returns this scenario with the TTL and the request timeout of `process`.
    pub(crate) fn for_process(&self, process: usize) -> Self {
        let mut own = self.clone();
        if self.short_leases == Some(process) {
            (own.ttl, own.request_timeout) = SHORT_LEASES;
        }
        own
    }

    pub(crate) fn has_mixed_ttls(&self) -> bool {
        self.workload == Workload::Detach
            || self.short_leases.is_some_and(|process| self.for_process(process).ttl != self.ttl)
    }

    /// Returns how many of the servers have faults.
    pub(crate) fn faulty_servers(&self) -> usize {
        if self.spares_majority { self.servers / 2 } else { self.servers }
    }

    /// Connects a process to the servers.
    pub(crate) async fn connect(&self, process: usize) -> Result<AnyLocker> {
        let options = Options::default()
            .with_ttl(Duration::from_millis(self.ttl))
            .with_request_timeout(Duration::from_millis(self.request_timeout))
            .with_max_hold(self.max_hold.map(Duration::from_millis))
            // Waiters with and without direct handoffs share a queue, as they do during an upgrade.
            .with_direct_handoff(process % 3 != 1);
        let mut targets = (0..self.servers).map(|server| {
            let open = move || -> BoxFuture<'static, io::Result<_>> {
                Box::pin(async move { Ok(Box::new(Stream::connect(process, server).await?) as Box<_>) })
            };
            Target::over(format!("s{server}"), open)
        });
        let mut target = || targets.next().expect("there is a server");
        match self.backend {
            Backend::Setnx => Ok(SetnxLocker::connect(target(), options).await?.into()),
            Backend::Queue => Ok(Locker::new(Queues::connect(target(), &options).await?).into()),
            Backend::Redlock => {
                Ok(RedlockLocker::connect(targets.collect::<Vec<_>>(), options).await?.into())
            }
        }
    }
}
