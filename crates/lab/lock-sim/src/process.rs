//! A process: its program, its background, and the clocks of its machine.
//!
//! A process has two runtimes, as in production. Each stands still except when it is called for a millisecond. So a
//! process that is stopped, a program that computes, and a clock that drifts are runtimes that are called less often.

use std::{
    pin::pin,
    task::{Context, Waker},
    time::Duration,
};

use lock_core::{AnyLocker, ErrorKind, backend::with_background};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::JoinSet,
    time,
};

use crate::{
    checker,
    events::{self, Source},
    locks::Setting,
    machine::{self, Clocks},
    network, operator,
    worker::{self, Worker},
    rng::Dice,
    trace::tell,
    verdict::{count, fail},
    workload::{KEYS, PERMITS},
};

const MILLISECOND: u64 = 1_000_000;

/// How long the machines have been up at the beginning, in nanoseconds.
const UP: u64 = 1_000_000_000_000;

/// A thread of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Thread {
    Program,
    Background,
}

/// What drives a program, and what drives the background of its locks.
#[derive(Debug)]
struct Driven {
    runtime: Runtime,
    /// Until when the runtime stands still, by the time of the simulation in milliseconds.
    away_until: u64,
}

#[derive(Debug)]
pub(crate) struct Process {
    number: usize,
    program: Driven,
    background: Driven,
    pub(crate) clocks: Clocks,
    /// How many millionths the clocks are too fast, and what is left of a millisecond.
    drift: i64,
    part: i64,
    dice: Dice,
}

impl Driven {
    fn new() -> Self {
        let runtime =
            Builder::new_current_thread().enable_time().start_paused(true).event_interval(1).build();
        Self { runtime: runtime.expect("a runtime"), away_until: 0 }
    }

    /// Moves the runtime's clock on, and runs no task. The other thread sets timers by this clock too.
    fn miss(&self, step: u64) {
        let _entered = self.runtime.enter();
        let _ =
            pin!(time::advance(Duration::from_millis(step))).poll(&mut Context::from_waker(Waker::noop()));
    }

    /// Lets `step` milliseconds pass, unless the runtime stands still.
    fn run(&mut self, now: u64, step: u64, may_compute: bool) {
        if now < self.away_until {
            return self.miss(step);
        }
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                () = worker::computes(), if may_compute => {}
                () = time::sleep(Duration::from_millis(step)) => {}
            }
        });
    }
}

impl Process {
    pub(crate) fn new(number: usize, setting: &Setting, mut dice: Dice) -> Self {
        let wall = setting.epoch * 1000 + dice.skewed(3_000_000_000);
        let clocks = Clocks { boot: UP, wall };
        machine::set(clocks);
        let drift = dice.between(0, 8000) as i64 - 4000;
        let (program, background) = (Driven::new(), Driven::new());
        let mut process = Self { number, program, background, clocks, drift, part: 0, dice };
        process.start(setting);
        process
    }

    fn start(&mut self, setting: &Setting) {
        let background = self.background.runtime.handle().clone();
        self.program.runtime.spawn(live(self.number, setting.of(self.number), background, self.dice.fork()));
    }

    /// Lets `step` milliseconds pass, or one more or less: that is how clocks drift.
    pub(crate) fn run(&mut self, now: u64, step: u64) {
        self.part += self.drift * step as i64;
        let more = self.part / 1_000_000;
        self.part -= more * 1_000_000;
        let step = step.saturating_add_signed(more);
        if step == 0 {
            return;
        }
        let threads =
            self.dice.one_of(&[[Thread::Program, Thread::Background], [Thread::Background, Thread::Program]]);
        // Set once for both: each look moves the clock, which must not go back from one thread to the other.
        machine::set(self.clocks);
        for thread in threads {
            self.driven(thread).run(now, step, thread == Thread::Program);
            if let Some(time) = checker::with(|checker| checker.computes.take()) {
                self.stop(Thread::Program, now + time.max(step));
                self.program.miss(step);
            }
            if let Some(time) = checker::with(|checker| checker.starves.take()) {
                self.stop(Thread::Background, now + time);
            }
        }
        self.clocks.boot += step * MILLISECOND;
        self.clocks.wall += step * MILLISECOND;
    }

    fn driven(&mut self, thread: Thread) -> &mut Driven {
        match thread {
            Thread::Program => &mut self.program,
            Thread::Background => &mut self.background,
        }
    }

    pub(crate) fn stop(&mut self, thread: Thread, until: u64) {
        let driven = self.driven(thread);
        driven.away_until = driven.away_until.max(until);
        network::with(|network| network.stood[self.number] = network.stood[self.number].max(until * 1000));
    }

    pub(crate) fn wake(&mut self, now: u64) {
        for driven in [&mut self.program, &mut self.background] {
            driven.away_until = driven.away_until.min(now);
        }
        network::with(|network| network.stood[self.number] = network.stood[self.number].min(now * 1000));
    }

    /// Kills the process, and starts it again. Nothing that its parts do as they are dropped reaches a server.
    pub(crate) fn kill(&mut self, setting: &Setting, with_machine: bool) {
        machine::set(self.clocks);
        network::with(|network| network.kill(self.number, with_machine));
        drop(checker::take_all(self.number));
        drop(checker::with(|checker| checker.lockers.remove(&self.number)));
        checker::with(|checker| checker.closing.remove(&self.number));
        (self.program, self.background) = (Driven::new(), Driven::new());
        network::with(|network| network.killed = None);
        self.start(setting);
    }

    /// Closes the locker, and calls `done` then.
    pub(crate) fn close(&self, done: impl FnOnce() + Send + 'static) {
        let locks = checker::with(|checker| checker.lockers.remove(&self.number));
        self.program.runtime.spawn(async move {
            if let Some(locks) = locks {
                locks.close().await;
            }
            done();
        });
    }
}

/// Makes a locker, works with it, and now and then drops all of it and begins anew.
async fn live(process: usize, setting: Setting, background: Handle, mut dice: Dice) {
    let shutdown = checker::with(|checker| checker.shutdown.clone());
    'lives: for life in 0.. {
        let locks = loop {
            match with_background(background.clone(), setting.connect(process)).await {
                Ok(locks) => break locks,
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    tell(|| format!("p{process} cannot connect: {error}"));
                }
                Err(error) => return fail(format!("error: p{process} cannot connect: {error}")),
            }
            time::sleep(Duration::from_millis(1)).await;
        };
        tell(|| format!("p{process} has a locker"));
        checker::with(|checker| checker.lockers.insert(process, locks.clone()));
        let mut workers = JoinSet::new();
        for worker in 0..setting.workers {
            let number = process as u32 * 100_000 + life * 100 + worker + 1;
            let (locks, dice) = (locks.clone(), dice.fork());
            let worker = Worker { process, number, locks, dice, setting: setting.clone() };
            if setting.operator == Some(process) {
                workers.spawn(with_background(background.clone(), operator::operate(worker)));
                break;
            }
            // A semaphore chooses the runtime for its background task when a caller starts to wait.
            workers.spawn(with_background(background.clone(), worker.work()));
        }
        let longest = dice.one_of(&[600, 3000, 60_000]);
        loop {
            let pause = Duration::from_millis(dice.between(100, longest));
            if time::timeout(pause, shutdown.notified()).await.is_ok() && dice.one_in(2) {
                shut_down(process, locks, workers, dice.between(1, 30)).await;
                continue 'lives;
            }
            if checker::is_calm() || !events::happens(Source::Worker(process as u32 * 100_000)) {
                continue;
            }
            if dice.one_in(2) && !setting.spares_majority {
                // The background then finds several changes at once, and sees to them in another order.
                let time = dice.between(1, setting.ttl / 2);
                tell(|| format!("p{process} has no processor for its background for {time} ms"));
                checker::with(|checker| checker.starves = Some(time));
                time::sleep(Duration::from_millis(dice.skewed(time))).await;
            }
            if !checker::is_calm() {
                break;
            }
        }
        tell(|| format!("p{process} drops its locker with all that it has"));
        if dice.one_in(3) {
            tell(|| format!("p{process} closes it first"));
            checker::with(|checker| checker.closing.insert(process));
            let _ = time::timeout(Duration::from_millis(dice.skewed(setting.ttl)), locks.close()).await;
        }
        drop(locks);
        let mut parts = vec![0, 1, 2];
        while !parts.is_empty() {
            match parts.swap_remove(dice.index(parts.len())) {
                0 => drop(checker::take_all(process)),
                1 => drop(checker::with(|checker| checker.lockers.remove(&process))),
                _ => workers.shutdown().await,
            }
        }
        drop(checker::take_all(process));
        checker::with(|checker| checker.closing.remove(&process));
    }
}

/// Cancels the workers and closes the locker. The process could exit then, so nothing of it may be left on the servers.
async fn shut_down(process: usize, locks: AnyLocker, mut workers: JoinSet<()>, stall: u64) {
    tell(|| format!("p{process} shuts down gracefully"));
    checker::with(|checker| checker.lockers.remove(&process));
    workers.abort_all();
    // The background thread can now acquire locks for workers that will never take them.
    worker::stall(stall).await;
    workers.shutdown().await;
    drop(checker::take_all(process));
    locks.close().await;
    count("graceful shutdowns");
    if let Some(key) =
        KEYS.into_iter().chain(PERMITS).find(|key| network::with(|network| network.knows(process, key)))
    {
        fail(format!("shutdown: `close` has returned, but p{process} still holds or waits for {key}"));
    }
}
