//! A client in a process of its own: obeys commands, and writes down all that it sees.

mod connect;
mod contend;
mod holding;
mod mixed;
mod moves;
mod protocol;
mod schedule;
mod validity;

use std::{
    collections::HashMap,
    env,
    process::{self, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use lock_conformance::agent::stdio;
use lock_core::{AnyLocker, LockGuard};
use parking_lot::Mutex;
use tokio::{runtime::Builder, sync::mpsc};

use crate::event::{Answer, Event, How, What, now};

pub(crate) use mixed::{KEYS, KEYS_WITHOUT_READERS};
pub(crate) use protocol::{Command, Gap, Halt, Order, Pace, SETUP, Schedule, Setup};

use holding::{Holding, Task};

/// What every task of an agent has at hand.
pub(crate) struct Agent {
    pub(crate) setup: Setup,
    locker: AnyLocker,
    attempts: AtomicU64,
    ceased: AtomicBool,
    /// The keys of the last [`Command::Keep`].
    kept: Mutex<Vec<String>>,
    holdings: Mutex<HashMap<(u32, String), mpsc::UnboundedSender<Task>>>,
    contenders: Mutex<Vec<tokio::task::JoinHandle<()>>>,
}

/// Writes an event of agent `agent`. The lab reads all the time, so that this does not block.
pub(crate) fn say(agent: u32, what: What) {
    say_at(now(), agent, what);
}

pub(crate) fn say_at(at: u64, agent: u32, what: What) {
    stdio::respond(&Event { at, agent, what });
}

/// The kind and the words of an error, with what is below it.
pub(crate) fn told(error: &lock_core::Error) -> (String, String) {
    let below = std::error::Error::source(error).map(|source| format!(": {source}")).unwrap_or_default();
    (format!("{:?}", error.kind()), format!("{error}{below}"))
}

/// Runs an agent until its input ends.
pub(crate) fn serve() -> Result<()> {
    let orders = stdio::commands();
    let setup: Setup = serde_json::from_str(&env::var(SETUP).context("an agent is started by the lab")?)?;
    let runtime = Builder::new_multi_thread().worker_threads(setup.threads).enable_all().build()?;
    runtime.block_on(async {
        let agent = setup.agent;
        let locker = match connect::connect(&setup).await {
            Ok(locker) => locker,
            Err(error) => return say(agent, What::Reply { command: 0, answer: Err(told(&error)) }),
        };
        say(agent, What::Reply { command: 0, answer: Ok(Answer::Done) });
        tokio::spawn(tick(agent));
        let agent = Arc::new(Agent {
            setup,
            locker,
            attempts: AtomicU64::new(0),
            ceased: AtomicBool::new(false),
            kept: Mutex::default(),
            holdings: Mutex::default(),
            contenders: Mutex::default(),
        });
        agent.obey(orders).await;
    });
    Ok(())
}

/// Writes down when this process did not get to run.
async fn tick(agent: u32) {
    const PERIOD: Duration = Duration::from_millis(10);
    let mut last = now();
    loop {
        tokio::time::sleep(PERIOD).await;
        let (before, after) = (last, now());
        last = after;
        let nanos = after - before;
        if nanos > 50 * crate::event::MS {
            say_at(after, agent, What::Gap { nanos });
        }
    }
}

impl Agent {
    /// A number that no other attempt of the lab has.
    fn next_attempt(&self) -> u64 {
        u64::from(self.setup.agent) << 32 | self.attempts.fetch_add(1, Ordering::Relaxed)
    }

    async fn obey(self: &Arc<Self>, mut orders: mpsc::UnboundedReceiver<Order>) {
        while let Some(Order { number, agent, command }) = orders.recv().await {
            let this = Arc::clone(self);
            // Each on a task of its own, since some take long.
            tokio::spawn(async move {
                let answer = this.carry_out(agent, command).await;
                say(agent, What::Reply { command: number, answer });
            });
        }
    }

    async fn carry_out(self: &Arc<Self>, agent: u32, command: Command) -> Result<Answer, (String, String)> {
        match command {
            Command::Contend { lock, tasks, pace } => {
                self.ceased.store(false, Ordering::Relaxed);
                for _ in 0..tasks {
                    let task = tokio::spawn(contend::contend(Arc::clone(self), agent, lock.clone(), pace));
                    self.contenders.lock().push(task);
                }
                Ok(Answer::Done)
            }
            Command::Mix { features, seed } => {
                self.contenders.lock().push(tokio::spawn(mixed::run(Arc::clone(self), features, seed)));
                Ok(Answer::Done)
            }
            Command::Keep { locks } => {
                *self.kept.lock() = locks;
                Ok(Answer::Done)
            }
            Command::Evict { lock, at_once } => {
                mixed::evict(self, &lock, at_once).await.map(Answer::Accepted).map_err(|error| told(&error))
            }
            Command::Cease => {
                self.ceased.store(true, Ordering::Relaxed);
                let tasks = std::mem::take(&mut *self.contenders.lock());
                let count = tasks.len() as u64;
                for task in tasks {
                    task.await.map_err(|error| ("Panic".to_owned(), error.to_string()))?;
                }
                Ok(Answer::Count(count))
            }
            Command::Acquire { lock, how } => match self.acquire(agent, &lock, how).await {
                Ok(Some(holding)) => Ok(self.keep(holding)),
                Ok(None) => Ok(Answer::Busy),
                Err(error) => Err(told(&error)),
            },
            Command::Move { lock, to, halt } => {
                let moved = moves::move_slot(&self.setup, &lock, &to, halt).await;
                moved.map(|()| Answer::Done).map_err(|error| told(&error))
            }
            Command::Schedule(schedule) => {
                let count = schedule::keep(self, agent, schedule).await.map_err(|error| told(&error))?;
                Ok(Answer::Count(count))
            }
            Command::Spawn => {
                let mut child = process::Command::new("sleep");
                child.arg("20").stdin(Stdio::null()).stdout(Stdio::null());
                let child = child.spawn().map_err(|error| ("Spawn".to_owned(), error.to_string()))?;
                Ok(Answer::Count(u64::from(child.id())))
            }
            Command::Tasks => {
                let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
                Ok(Answer::Count(tasks as u64))
            }
            Command::Close => {
                self.locker.close().await;
                Ok(Answer::Done)
            }
            Command::Work { ref lock, .. }
            | Command::IsHeld { ref lock }
            | Command::Verify { ref lock }
            | Command::Release { ref lock }
            | Command::Starve { ref lock, .. } => {
                let holding = self.holdings.lock().get(&(agent, lock.clone())).cloned();
                let none = || ("NoGuard".to_owned(), "the agent has no guard of this lock".to_owned());
                let (reply, answer) = tokio::sync::oneshot::channel();
                holding.ok_or_else(none)?.send(Task { command, reply }).map_err(|_| none())?;
                answer.await.map_err(|_| none())?
            }
        }
    }

    /// Gives a hold a task of its own.
    fn keep(&self, holding: Holding) -> Answer {
        let answer = Answer::Acquired { attempt: holding.attempt, token: holding.token };
        let (sender, tasks) = mpsc::unbounded_channel();
        self.holdings.lock().insert((holding.name, holding.lock.clone()), sender);
        tokio::spawn(holding.keep(tasks));
        answer
    }

    /// Acquires `lock`, and writes down what comes of it.
    async fn acquire(
        self: &Arc<Self>,
        agent: u32,
        lock: &str,
        how: How,
    ) -> lock_core::Result<Option<Holding>> {
        let attempt = self.next_attempt();
        say(agent, What::Invoked { attempt, lock: lock.to_owned(), how });
        let outcome = ask(&self.locker, lock, how).await;
        self.settle(agent, lock, attempt, outcome)
    }

    /// Writes down what came of an attempt.
    fn settle(
        self: &Arc<Self>,
        agent: u32,
        lock: &str,
        attempt: u64,
        outcome: lock_core::Result<Option<LockGuard>>,
    ) -> lock_core::Result<Option<Holding>> {
        let at = now();
        match outcome {
            Ok(Some(guard)) => Ok(Some(Holding::begin(self, agent, lock, attempt, at, guard))),
            Ok(None) => {
                say_at(at, agent, What::Busy { attempt });
                Ok(None)
            }
            Err(error) => {
                let (kind, message) = told(&error);
                say_at(at, agent, What::Failed { attempt, kind, message });
                Err(error)
            }
        }
    }
}

async fn ask(locker: &AnyLocker, lock: &str, how: How) -> lock_core::Result<Option<LockGuard>> {
    match how {
        How::Try => locker.try_lock(lock).await,
        How::Wait => locker.lock(lock).await.map(Some),
        How::For(ms) => locker.try_lock_for(lock, Duration::from_millis(ms)).await,
    }
}
