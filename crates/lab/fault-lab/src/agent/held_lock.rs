//! A held lock, owned by one task that continuously monitors its guard.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use lock_core::LockGuard;
use rustix::process::{Signal, getpid, kill_process};
use tokio::{
    sync::{mpsc, oneshot},
    time,
};

use crate::{
    event::{EventKind, Nanos, Response, now},
    store::{Action, Client, Request},
};

use super::{Agent, Command, WritePause, emit, error_parts, validity::ValidityTracker};

type CommandResult = Result<Response, (String, String)>;

/// A command for the task that owns a guard.
pub(crate) struct GuardCommand {
    pub(crate) command: Command,
    pub(crate) reply: oneshot::Sender<CommandResult>,
}

/// A guard, with the state that is needed to log events about it.
pub(crate) struct HeldLock {
    pub(crate) agent: Arc<Agent>,
    /// The agent to which the events are attributed.
    pub(crate) agent_id: u32,
    pub(crate) lock: String,
    pub(crate) attempt: u64,
    pub(crate) token: u64,
    /// This is `None` after the release.
    pub(crate) guard: Option<LockGuard>,
    validity: ValidityTracker,
}

impl HeldLock {
    pub(crate) fn new(
        agent: &Arc<Agent>,
        agent_id: u32,
        lock: &str,
        attempt: u64,
        at: Nanos,
        guard: LockGuard,
    ) -> Self {
        let validity = ValidityTracker::new(agent, agent_id, attempt, at, &guard);
        let agent = Arc::clone(agent);
        let lock = lock.to_owned();
        let token = guard.fencing_token().get();
        Self { agent, agent_id, lock, attempt, token, guard: Some(guard), validity }
    }

    fn guard(&self) -> &LockGuard {
        self.guard.as_ref().expect("the guard is present until the release")
    }

    /// Checks the guard, logs any change, and returns whether the lock is held.
    fn sample(&self) -> bool {
        self.validity.sample(self.guard())
    }

    /// Monitors the guard. Never returns.
    pub(crate) async fn watch(&self) {
        self.validity.watch(self.guard()).await;
    }

    /// Executes commands on the guard until the lock is released or the channel is closed.
    pub(crate) async fn serve(self, mut commands: mpsc::UnboundedReceiver<GuardCommand>) {
        loop {
            let next = tokio::select! {
                next = commands.recv() => next,
                () = self.watch() => unreachable!("this future never resolves"),
            };
            let Some(GuardCommand { command, reply }) = next else { return };
            let response = match command {
                Command::Work { pause, .. } => self.work(pause).await.map(Response::Accepted),
                Command::IsHeld { .. } => Ok(Response::Held(self.sample())),
                Command::Verify { .. } => {
                    self.guard().verify().await.map(|()| Response::Done).map_err(|error| error_parts(&error))
                }
                Command::Starve { ms, .. } => {
                    Ok(Response::Held(self.starve(Duration::from_millis(ms)).await))
                }
                _ => {
                    let released = self.release().await;
                    let _ =
                        reply.send(released.map(|()| Response::Done).map_err(|error| error_parts(&error)));
                    return;
                }
            };
            let _ = reply.send(response);
        }
    }

    pub(crate) async fn release(mut self) -> lock_core::Result<()> {
        let agent_id = self.agent_id;
        let attempt = self.attempt;
        self.sample();
        let guard = self.guard.take().expect("the guard is present until the release");
        emit(agent_id, EventKind::Releasing { attempt });
        let released = guard.release().await;
        emit(agent_id, EventKind::Released { attempt, error: released.as_ref().err().map(error_parts) });
        released
    }

    /// Blocks every thread of the runtime, and then checks the guard before any other task can run.
    async fn starve(&self, time: Duration) -> bool {
        let threads = self.agent.setup.threads as u64;
        let busy = Arc::new(AtomicU64::new(0));
        // Each task blocks its thread until all threads are blocked, so that no two tasks run on the same thread in
        // turn.
        let wait_for_all_threads = move |busy: &AtomicU64| {
            busy.fetch_add(1, Ordering::Relaxed);
            while busy.load(Ordering::Relaxed) < threads {
                // why: a bounded poll of a condition, on a thread that has to be busy
                thread::sleep(Duration::from_millis(1));
            }
        };
        for _ in 1..threads {
            let busy = Arc::clone(&busy);
            tokio::spawn(async move {
                wait_for_all_threads(&busy);
                // why: a busy thread is the fault
                thread::sleep(time + Duration::from_millis(50));
            });
        }
        // why: only a timer moves this task to a thread that isn't blocked yet
        time::sleep(Duration::from_millis(1)).await;
        wait_for_all_threads(&busy);
        // why: a busy thread is the fault
        thread::sleep(time);
        self.sample()
    }

    /// Increments a register in both the fenced and the unfenced store, and appends to a list in the fenced one. The
    /// guard is checked before each request. Returns `false` if the lock was lost or the token was rejected.
    pub(crate) async fn work(&self, pause: WritePause) -> Result<bool, (String, String)> {
        let failed = |error: anyhow::Error| ("Store".to_owned(), format!("{error:#}"));
        let mut store = Client::connect(self.agent.setup.store).map_err(failed)?;
        emit(self.agent_id, EventKind::WorkStarted { attempt: self.attempt });
        let done = self.update_stores(&mut store, pause).await.map_err(failed);
        emit(self.agent_id, EventKind::WorkFinished { attempt: self.attempt });
        done
    }

    async fn update_stores(&self, store: &mut Client, pause: WritePause) -> anyhow::Result<bool> {
        let mut values = [0, 0];
        for (fenced, value) in [true, false].into_iter().zip(&mut values) {
            let Some(read) = self.send_if_held(store, fenced, Action::Read, WritePause::None)? else {
                return Ok(false);
            };
            *value = read;
        }
        // Give other tasks a chance to interleave between the reads and the writes.
        tokio::task::yield_now().await;
        for (fenced, value) in [true, false].into_iter().zip(values) {
            let pause = if fenced { pause } else { WritePause::None };
            let written = self.send_if_held(store, fenced, Action::Write(value + 1), pause)?;
            if written.is_none() {
                return Ok(false);
            }
        }
        Ok(self.send_if_held(store, true, Action::Append(self.attempt), WritePause::None)?.is_some())
    }

    /// Checks the guard, and then sends a request. Returns `None` if the lock is lost or the store rejects the token.
    fn send_if_held(
        &self,
        store: &mut Client,
        fenced: bool,
        action: Action,
        pause: WritePause,
    ) -> anyhow::Result<Option<u64>> {
        let checked = now();
        if !self.sample() {
            return Ok(None);
        }
        if pause == WritePause::Stop {
            kill_process(getpid(), Signal::STOP)?;
            // why: the signal may reach another thread first, and this one must not send before it is paused
            thread::sleep(Duration::from_millis(20));
        }
        let attempt = self.attempt;
        let token = self.token;
        let number = self.agent.next_attempt();
        let object = format!("{}/{}", self.agent.setup.prefix, self.lock);
        let sent = now();
        let reply = store.call(Request { number, attempt, object, fenced, token, action })?;
        let accepted = Some(reply.accepted);
        emit(
            self.agent_id,
            EventKind::StoreRequest { attempt, request: number, fenced, checked, sent, accepted },
        );
        Ok(reply.accepted.then_some(reply.value))
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        if let Some(guard) = self.guard.take() {
            emit(self.agent_id, EventKind::Dropped { attempt: self.attempt });
            drop(guard);
        }
    }
}
