//! What goes wrong at times that nobody chose. Faults that meet single requests begin in `network.rs`.

use crate::{
    events::{self, Source},
    keys::has_vote,
    locks::{Backend, Setting},
    network::{self, Network},
    process::{Process, Thread},
    rng::Dice,
    trace::tell,
};

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// A process and a server do not hear each other, or one not the other.
    Cut,
    /// Connections break or fall silent.
    Connection,
    /// A server stands still.
    Freeze,
    Restart,
    /// A server of Redlock restarts without its data.
    Forget,
    /// A server of Redlock gets older data from another.
    SetBack,
    /// A process stands still.
    Stop,
    /// Only its program does.
    Compute,
    /// Only its background does.
    Starve,
    Kill,
    /// All packets are late.
    Late,
    /// The memory of a server is full.
    Full,
}

const FAULTS: [Fault; 12] = [
    Fault::Cut,
    Fault::Connection,
    Fault::Freeze,
    Fault::Restart,
    Fault::Forget,
    Fault::SetBack,
    Fault::Stop,
    Fault::Compute,
    Fault::Starve,
    Fault::Kill,
    Fault::Late,
    Fault::Full,
];

/// The faults of one round: some kinds, how often they come, and how long they last. Times are in milliseconds.
#[derive(Debug)]
pub(crate) struct Weather {
    kinds: Vec<Fault>,
    often: u64,
    longest: u64,
    next: u64,
}

impl Weather {
    /// Chooses the faults of a round that begins at `now`.
    pub(crate) fn choose(now: u64, setting: &Setting, dice: &mut Dice) -> Self {
        let mut kinds = FAULTS.to_vec();
        if setting.backend != Backend::Redlock {
            // One Redis without its data has no locks, as its page says.
            kinds.retain(|kind| !matches!(kind, Fault::Forget | Fault::SetBack));
        }
        if setting.spares_majority {
            kinds.retain(|kind| {
                !matches!(kind, Fault::Stop | Fault::Compute | Fault::Starve | Fault::Kill | Fault::Late)
            });
        }
        for _ in 0..dice.index(FAULTS.len()) {
            if kinds.len() > 1 {
                kinds.swap_remove(dice.index(kinds.len()));
            }
        }
        let often = (setting.ttl / 64).max(20) << dice.between(0, 7);
        let longest = (often * 4).min(setting.ttl * 3 / 2);
        // Faults have to meet requests: at random times they hardly do.
        let (odds, lasting) = (dice.one_of(&[0, 400, 100, 25]), dice.between(1, setting.ttl) * 1000);
        network::with(|network| network.faulty = (odds, lasting));
        Self { kinds, often, longest, next: now + dice.between(0, often) }
    }

    /// Lets the next fault happen if it is due.
    pub(crate) fn pass(&mut self, now: u64, setting: &Setting, processes: &mut [Process], dice: &mut Dice) {
        if now < self.next {
            return;
        }
        self.next = now + 1 + dice.between(0, self.often);
        let (kind, time) = (dice.one_of(&self.kinds), 1 + dice.skewed(self.longest));
        let (process, server) = (dice.index(processes.len()), dice.index(setting.weak()));
        let mut own = dice.fork();
        if !events::happens(Source::Faults) {
            return;
        }
        let mut stop = |what: &str, threads: &[Thread]| {
            tell(|| format!("FAULT: p{process} {what} for {time} ms"));
            threads.iter().for_each(|thread| processes[process].stop(*thread, now + time));
        };
        match kind {
            Fault::Stop => stop("is stopped", &[Thread::Program, Thread::Background]),
            Fault::Compute => stop("computes", &[Thread::Program]),
            Fault::Starve => stop("has no processor for its background", &[Thread::Background]),
            Fault::Kill => {
                tell(|| format!("FAULT: p{process} is killed"));
                processes[process].kill(setting, own.one_in(2));
            }
            _ => network::with(|network| network.suffer(kind, process, server, time, &mut own)),
        }
    }
}

impl Network {
    fn suffer(&mut self, fault: Fault, process: usize, server: usize, time: u64, dice: &mut Dice) {
        let until = self.now + time * 1000;
        // Fewer than half of the servers may be without their data at any time.
        let all_vote = self.hosts.iter_mut().all(|host| has_vote(&mut host.redis));
        let host = &mut self.hosts[server];
        match fault {
            Fault::Cut => {
                let ways = dice.index(3);
                let between = ["to", "from", "to and from"][ways];
                tell(|| format!("FAULT: nothing gets from p{process} {between} s{server} for {time} ms"));
                for way in 0..2 {
                    if ways == 2 || ways == way {
                        let cut = &mut self.cuts[process][server][way];
                        *cut = until.max(*cut);
                    }
                }
            }
            Fault::Connection => {
                if let Some(connection) = self.choose(dice) {
                    self.fail(connection, time * 1000, dice);
                }
            }
            Fault::Freeze => {
                tell(|| format!("FAULT: s{server} stands still for {time} ms"));
                host.frozen_until = until.max(host.frozen_until);
            }
            Fault::Restart | Fault::Forget => {
                let (keeps_data, time) = (fault == Fault::Restart, time.min(400));
                // After a restart nobody can tell that a server had replicated an older copy, and nothing is promised.
                if all_vote || keeps_data && host.redis.line == 0 && host.redis.logs {
                    let data = if keeps_data { "with" } else { "without" };
                    tell(|| format!("FAULT: s{server} restarts {data} its data, and is away for {time} ms"));
                    host.restart(dice.number(), keeps_data, self.now + time * 1000);
                    self.reset_all(server);
                }
            }
            Fault::SetBack if dice.one_in(2) => host.take_copy(),
            Fault::SetBack => {
                if all_vote {
                    tell(|| format!("FAULT: s{server} replicates an older copy of itself for {time} ms"));
                    host.set_back(until);
                }
            }
            Fault::Late => {
                self.latency = 1 + dice.skewed(1_500_000);
                let latency = self.latency / 1000;
                tell(|| format!("FAULT: packets take up to {latency} ms"));
            }
            Fault::Full => {
                host.redis.is_full = !host.redis.is_full;
                let full = if host.redis.is_full { "full" } else { "no longer full" };
                tell(|| format!("FAULT: the memory of s{server} is {full}"));
            }
            Fault::Stop | Fault::Compute | Fault::Starve | Fault::Kill => {
                unreachable!("these are faults of processes")
            }
        }
    }
}
