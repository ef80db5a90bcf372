//! A simulated process: its application thread, its background thread and its machine's clocks.
//!
//! A process has two runtimes, as in production. Each only runs when the simulation drives it for a time step. A paused
//! process, a blocked thread and a drifting clock are all simulated by driving a runtime less often.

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
    locks::Scenario,
    machine::{self, Clocks},
    network, operator,
    rng::Rng,
    trace::log,
    verdict::{count, fail},
    worker::{self, Worker},
    workload::{KEYS, PERMITS},
};

const MILLISECOND: u64 = 1_000_000;

/// How long the machines have been up at the beginning, in nanoseconds.
const INITIAL_UPTIME: u64 = 1_000_000_000_000;

/// A thread of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Thread {
    Application,
    Background,
}

/// The runtime of a simulated thread.
#[derive(Debug)]
struct SimThread {
    runtime: Runtime,
    /// Until when the runtime is paused, in milliseconds of simulation time.
    paused_until: u64,
}

#[derive(Debug)]
pub(crate) struct Process {
    number: usize,
    application: SimThread,
    background: SimThread,
    pub(crate) clocks: Clocks,
    /// The clocks' rate error, in parts per million. `drift_remainder` accumulates fractions of a millisecond.
    drift: i64,
    drift_remainder: i64,
    rng: Rng,
}

impl SimThread {
    fn new() -> Self {
        let runtime =
            Builder::new_current_thread().enable_time().start_paused(true).event_interval(1).build();
        Self { runtime: runtime.expect("a runtime"), paused_until: 0 }
    }

    /// Advances the runtime's clock without running any task. The other thread sets timers by this clock too.
    fn skip(&self, step: u64) {
        let _entered = self.runtime.enter();
        let _ =
            pin!(time::advance(Duration::from_millis(step))).poll(&mut Context::from_waker(Waker::noop()));
    }

    /// Runs tasks for `step` milliseconds, unless the runtime is paused.
    fn run(&mut self, now: u64, step: u64, may_stall: bool) {
        if now < self.paused_until {
            return self.skip(step);
        }
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                () = worker::stall_requested(), if may_stall => {}
                () = time::sleep(Duration::from_millis(step)) => {}
            }
        });
    }
}

impl Process {
    pub(crate) fn new(number: usize, scenario: &Scenario, mut rng: Rng) -> Self {
        let wall = scenario.epoch * 1000 + rng.skewed(3_000_000_000);
        let clocks = Clocks { boot: INITIAL_UPTIME, wall };
        machine::set(clocks);
        let drift = rng.between(0, 8000) as i64 - 4000;
        let application = SimThread::new();
        let background = SimThread::new();
        let mut process = Self { number, application, background, clocks, drift, drift_remainder: 0, rng };
        process.start(scenario);
        process
    }

    fn start(&mut self, scenario: &Scenario) {
        let background = self.background.runtime.handle().clone();
        self.application.runtime.spawn(run_application(
            self.number,
            scenario.for_process(self.number),
            background,
            self.rng.fork(),
        ));
    }

    /// Runs the process for `step` milliseconds, or for one more or less to simulate clock drift.
    pub(crate) fn run(&mut self, now: u64, step: u64) {
        self.drift_remainder += self.drift * step as i64;
        let correction = self.drift_remainder / 1_000_000;
        self.drift_remainder -= correction * 1_000_000;
        let step = step.saturating_add_signed(correction);
        if step == 0 {
            return;
        }
        let threads = self
            .rng
            .one_of(&[[Thread::Application, Thread::Background], [Thread::Background, Thread::Application]]);
        // Set the clocks once for both threads. Each read advances them, and they must not move backward in between.
        machine::set(self.clocks);
        for thread in threads {
            self.thread_mut(thread).run(now, step, thread == Thread::Application);
            if let Some(time) = checker::with(|checker| checker.application_stall.take()) {
                self.pause(Thread::Application, now + time.max(step));
                self.application.skip(step);
            }
            if let Some(time) = checker::with(|checker| checker.background_stall.take()) {
                self.pause(Thread::Background, now + time);
            }
        }
        self.clocks.boot += step * MILLISECOND;
        self.clocks.wall += step * MILLISECOND;
    }

    fn thread_mut(&mut self, thread: Thread) -> &mut SimThread {
        match thread {
            Thread::Application => &mut self.application,
            Thread::Background => &mut self.background,
        }
    }

    pub(crate) fn pause(&mut self, thread: Thread, until: u64) {
        let thread = self.thread_mut(thread);
        thread.paused_until = thread.paused_until.max(until);
        network::with(|network| {
            network.paused_until[self.number] = network.paused_until[self.number].max(until * 1000)
        });
    }

    pub(crate) fn resume(&mut self, now: u64) {
        for thread in [&mut self.application, &mut self.background] {
            thread.paused_until = thread.paused_until.min(now);
        }
        network::with(|network| {
            network.paused_until[self.number] = network.paused_until[self.number].min(now * 1000)
        });
    }

    /// Kills and restarts the process. Nothing that its destructors send reaches a server.
    pub(crate) fn kill(&mut self, scenario: &Scenario, with_machine: bool) {
        machine::set(self.clocks);
        network::with(|network| network.kill(self.number, with_machine));
        drop(checker::take_all(self.number));
        drop(checker::with(|checker| checker.lockers.remove(&self.number)));
        checker::with(|checker| checker.closing.remove(&self.number));
        (self.application, self.background) = (SimThread::new(), SimThread::new());
        network::with(|network| network.killed = None);
        self.start(scenario);
    }

    /// Closes the locker, and then calls `done`.
    pub(crate) fn close(&self, done: impl FnOnce() + Send + 'static) {
        let locks = checker::with(|checker| checker.lockers.remove(&self.number));
        self.application.runtime.spawn(async move {
            if let Some(locks) = locks {
                locks.close().await;
            }
            done();
        });
    }
}

/// Creates a locker and runs workers on it. Occasionally drops everything and starts again.
async fn run_application(process: usize, scenario: Scenario, background: Handle, mut rng: Rng) {
    let shutdown = checker::with(|checker| checker.shutdown.clone());
    'generations: for generation in 0.. {
        let locks = loop {
            match with_background(background.clone(), scenario.connect(process)).await {
                Ok(locks) => break locks,
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    log(|| format!("p{process} cannot connect: {error}"));
                }
                Err(error) => return fail(format!("error: p{process} cannot connect: {error}")),
            }
            time::sleep(Duration::from_millis(1)).await;
        };
        log(|| format!("p{process} has a locker"));
        checker::with(|checker| checker.lockers.insert(process, locks.clone()));
        let mut workers = JoinSet::new();
        for worker in 0..scenario.workers {
            let number = process as u32 * 100_000 + generation * 100 + worker + 1;
            let locks = locks.clone();
            let rng = rng.fork();
            let worker = Worker { process, number, locks, rng, scenario: scenario.clone() };
            if scenario.operator == Some(process) {
                workers.spawn(with_background(background.clone(), operator::operate(worker)));
                break;
            }
            // A semaphore chooses the runtime for its background task when a caller starts to wait.
            workers.spawn(with_background(background.clone(), worker.work()));
        }
        let max_pause = rng.one_of(&[600, 3000, 60_000]);
        loop {
            let pause = Duration::from_millis(rng.between(100, max_pause));
            if time::timeout(pause, shutdown.notified()).await.is_ok() && rng.one_in(2) {
                shut_down(process, locks, workers, rng.between(1, 30)).await;
                continue 'generations;
            }
            if checker::is_calm() || !events::happens(Source::Worker(process as u32 * 100_000)) {
                continue;
            }
            if rng.one_in(2) && !scenario.spares_majority {
                // The background thread then finds several changes together, and handles them in a different order.
                let time = rng.between(1, scenario.ttl / 2);
                log(|| format!("p{process} has its background thread paused for {time} ms"));
                checker::with(|checker| checker.background_stall = Some(time));
                time::sleep(Duration::from_millis(rng.skewed(time))).await;
            }
            if !checker::is_calm() {
                break;
            }
        }
        log(|| format!("p{process} drops its locker, guards and workers"));
        if rng.one_in(3) {
            log(|| format!("p{process} closes it first"));
            checker::with(|checker| checker.closing.insert(process));
            let _ = time::timeout(Duration::from_millis(rng.skewed(scenario.ttl)), locks.close()).await;
        }
        drop(locks);
        let mut parts = vec![0, 1, 2];
        while !parts.is_empty() {
            match parts.swap_remove(rng.index(parts.len())) {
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
    log(|| format!("p{process} shuts down gracefully"));
    checker::with(|checker| checker.lockers.remove(&process));
    workers.abort_all();
    // The background thread can now acquire locks for workers that will never take them.
    worker::stall(stall).await;
    workers.shutdown().await;
    drop(checker::take_all(process));
    locks.close().await;
    count("graceful shutdowns");
    if let Some(key) = KEYS
        .into_iter()
        .chain(PERMITS)
        .find(|key| network::with(|network| network.has_claim_of(process, key)))
    {
        fail(format!("shutdown: `close` has returned, but p{process} still holds or waits for {key}"));
    }
}
