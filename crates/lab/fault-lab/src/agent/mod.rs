//! An agent is a lock client in its own process. It executes the lab's commands, and logs everything that it observes.

mod busy;
mod connect;
mod contend;
mod held_lock;
mod migration;
mod mixed;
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
use lock_core::{AnyLocker, LockGuard, OptionalExt, backend::background_runtime};
use parking_lot::Mutex;
use tokio::{
    runtime::{Builder, Handle},
    sync::mpsc,
};

use crate::event::{AcquireMode, Event, EventKind, Response, now};

pub(crate) use busy::HELD_KEY;
pub(crate) use mixed::{KEYS, KEYS_WITHOUT_READERS};
pub(crate) use protocol::{Command, Envelope, Halt, Pace, Rollout, SETUP_VAR, Schedule, Setup, WritePause};

use busy::KeptLocks;
use held_lock::{GuardCommand, HeldLock};

/// The state that all tasks of an agent share.
pub(crate) struct Agent {
    pub(crate) setup: Setup,
    locker: AnyLocker,
    attempts: AtomicU64,
    is_stopping: AtomicBool,
    /// The keys of the last [`Command::Keep`].
    kept: Mutex<Vec<String>>,
    held_locks: Mutex<HashMap<(u32, String), mpsc::UnboundedSender<GuardCommand>>>,
    contenders: Mutex<Vec<tokio::task::JoinHandle<()>>>,
    busy_locks: Mutex<Option<KeptLocks>>,
}

/// Writes an event to stdout. This doesn't block, because the lab reads continuously.
pub(crate) fn emit(agent: u32, kind: EventKind) {
    emit_at(now(), agent, kind);
}

pub(crate) fn emit_at(at: u64, agent: u32, kind: EventKind) {
    stdio::respond(&Event { at, agent, kind });
}

/// Returns the kind of an error and its message, including that of its source.
pub(crate) fn error_parts(error: &lock_core::Error) -> (String, String) {
    let source = std::error::Error::source(error).map(|source| format!(": {source}")).unwrap_or_default();
    (format!("{:?}", error.kind()), format!("{error}{source}"))
}

/// Runs an agent until its stdin is closed.
pub(crate) fn serve() -> Result<()> {
    let commands = stdio::commands();
    let setup: Setup =
        serde_json::from_str(&env::var(SETUP_VAR).context("an agent must be started by the lab")?)?;
    let runtime = Builder::new_multi_thread().worker_threads(setup.threads).enable_all().build()?;
    runtime.block_on(async {
        let agent = setup.agent;
        let locker = match connect::connect(&setup).await {
            Ok(locker) => locker,
            Err(error) => {
                return emit(agent, EventKind::Reply { command: 0, response: Err(error_parts(&error)) });
            }
        };
        emit(agent, EventKind::Reply { command: 0, response: Ok(Response::Done) });
        tokio::spawn(report_starvation(agent));
        let agent = Arc::new(Agent {
            setup,
            locker,
            attempts: AtomicU64::new(0),
            is_stopping: AtomicBool::new(false),
            kept: Mutex::default(),
            held_locks: Mutex::default(),
            contenders: Mutex::default(),
            busy_locks: Mutex::default(),
        });
        agent.serve_commands(commands).await;
    });
    Ok(())
}

/// Logs the periods in which this process got no CPU time.
async fn report_starvation(agent: u32) {
    const PERIOD: Duration = Duration::from_millis(10);
    let mut last = now();
    loop {
        tokio::time::sleep(PERIOD).await;
        let (before, after) = (last, now());
        last = after;
        let nanos = after - before;
        if nanos > 50 * crate::event::MS {
            emit_at(after, agent, EventKind::Starved { nanos });
        }
    }
}

impl Agent {
    /// Returns an attempt number that is unique across all agents.
    fn next_attempt(&self) -> u64 {
        u64::from(self.setup.agent) << 32 | self.attempts.fetch_add(1, Ordering::Relaxed)
    }

    async fn serve_commands(self: &Arc<Self>, mut commands: mpsc::UnboundedReceiver<Envelope>) {
        while let Some(Envelope { number, agent, command }) = commands.recv().await {
            let this = Arc::clone(self);
            // Each command runs in its own task, because some take a long time.
            tokio::spawn(async move {
                let response = this.execute(agent, command).await;
                emit(agent, EventKind::Reply { command: number, response });
            });
        }
    }

    async fn execute(self: &Arc<Self>, agent: u32, command: Command) -> Result<Response, (String, String)> {
        match command {
            Command::Contend { lock, tasks, pace } => {
                self.is_stopping.store(false, Ordering::Relaxed);
                for _ in 0..tasks {
                    let task = tokio::spawn(contend::contend(Arc::clone(self), agent, lock.clone(), pace));
                    self.contenders.lock().push(task);
                }
                Ok(Response::Done)
            }
            Command::Mix { features, seed } => {
                self.contenders.lock().push(tokio::spawn(mixed::run(Arc::clone(self), features, seed)));
                Ok(Response::Done)
            }
            Command::StartBusy { locks, calls_per_second } => {
                let locks = busy::start(self, locks, calls_per_second).await;
                let locks = locks.map_err(|error| error_parts(&error))?;
                Ok(Response::Count(self.busy_locks.lock().insert(locks).count()))
            }
            Command::CountLost => Ok(self
                .busy_locks
                .lock()
                .as_ref()
                .map(KeptLocks::count_lost)
                .map_or(Response::Done, Response::Count)),
            Command::Keep { locks } => {
                *self.kept.lock() = locks;
                Ok(Response::Done)
            }
            Command::Evict { lock, immediately } => mixed::evict(self, &lock, immediately)
                .await
                .map(Response::Accepted)
                .map_err(|error| error_parts(&error)),
            Command::StopWorkload => {
                self.is_stopping.store(true, Ordering::Relaxed);
                let tasks = std::mem::take(&mut *self.contenders.lock());
                let count = tasks.len() as u64;
                for task in tasks {
                    task.await.map_err(|error| ("Panic".to_owned(), error.to_string()))?;
                }
                Ok(Response::Count(count))
            }
            Command::Acquire { lock, mode } => match self.acquire(agent, &lock, mode).await {
                Ok(Some(held_lock)) => Ok(self.spawn_holder(held_lock)),
                Ok(None) => Ok(Response::Busy),
                Err(error) => Err(error_parts(&error)),
            },
            Command::Move { lock, to, halt } => {
                let moved = migration::move_slot(&self.setup, &lock, &to, halt).await;
                moved.map(|()| Response::Done).map_err(|error| error_parts(&error))
            }
            Command::Schedule(schedule) => {
                let count =
                    schedule::run(self, agent, schedule).await.map_err(|error| error_parts(&error))?;
                Ok(Response::Count(count))
            }
            Command::Spawn => {
                let mut child = process::Command::new("sleep");
                child.arg("20").stdin(Stdio::null()).stdout(Stdio::null());
                let child = child.spawn().map_err(|error| ("Spawn".to_owned(), error.to_string()))?;
                Ok(Response::Count(u64::from(child.id())))
            }
            Command::Tasks => {
                let mut tasks = Handle::current().metrics().num_alive_tasks();
                if self.setup.uses_defaults {
                    tasks += background_runtime()
                        .map_err(|error| error_parts(&error))?
                        .metrics()
                        .num_alive_tasks();
                }
                Ok(Response::Count(tasks as u64))
            }
            Command::Close => {
                self.locker.close().await;
                Ok(Response::Done)
            }
            Command::Work { ref lock, .. }
            | Command::IsHeld { ref lock }
            | Command::Verify { ref lock }
            | Command::Release { ref lock }
            | Command::Starve { ref lock, .. } => {
                let held_lock = self.held_locks.lock().get(&(agent, lock.clone())).cloned();
                let no_guard = || ("NoGuard".to_owned(), "the agent has no guard for this lock".to_owned());
                let (reply, response) = tokio::sync::oneshot::channel();
                held_lock
                    .ok_or_else(no_guard)?
                    .send(GuardCommand { command, reply })
                    .map_err(|_| no_guard())?;
                response.await.map_err(|_| no_guard())?
            }
        }
    }

    /// Spawns the task that owns a held lock.
    fn spawn_holder(&self, held_lock: HeldLock) -> Response {
        let response = Response::Acquired { attempt: held_lock.attempt, token: held_lock.token };
        let (sender, tasks) = mpsc::unbounded_channel();
        self.held_locks.lock().insert((held_lock.agent_id, held_lock.lock.clone()), sender);
        tokio::spawn(held_lock.serve(tasks));
        response
    }

    /// Acquires `lock`, and logs the attempt and its outcome.
    async fn acquire(
        self: &Arc<Self>,
        agent: u32,
        lock: &str,
        mode: AcquireMode,
    ) -> lock_core::Result<Option<HeldLock>> {
        let attempt = self.next_attempt();
        emit(agent, EventKind::Invoked { attempt, lock: lock.to_owned(), mode });
        let outcome = call_acquire(&self.locker, lock, mode).await;
        self.record_outcome(agent, lock, attempt, outcome)
    }

    /// Logs the outcome of an attempt.
    fn record_outcome(
        self: &Arc<Self>,
        agent: u32,
        lock: &str,
        attempt: u64,
        outcome: lock_core::Result<Option<LockGuard>>,
    ) -> lock_core::Result<Option<HeldLock>> {
        let at = now();
        match outcome {
            Ok(Some(guard)) => Ok(Some(HeldLock::new(self, agent, lock, attempt, at, guard))),
            Ok(None) => {
                emit_at(at, agent, EventKind::Busy { attempt });
                Ok(None)
            }
            Err(error) => {
                let (kind, message) = error_parts(&error);
                emit_at(at, agent, EventKind::Failed { attempt, kind, message });
                Err(error)
            }
        }
    }
}

async fn call_acquire(
    locker: &AnyLocker,
    lock: &str,
    mode: AcquireMode,
) -> lock_core::Result<Option<LockGuard>> {
    match mode {
        AcquireMode::Try => locker.try_lock(lock).await.optional(),
        AcquireMode::Wait => locker.lock(lock).await.map(Some),
        AcquireMode::For(ms) => locker.lock_timeout(lock, Duration::from_millis(ms)).await.optional(),
    }
}
