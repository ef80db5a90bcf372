//! Writes the records of a run that is in progress.

use std::{
    mem,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::{
    sync::{OnceCell, watch},
    time,
};

use crate::{
    error::{Effect, Error, Result},
    guard::{Durability, Hold, LockGuard},
    recipes::outcome::Status,
    request::retry::RetryPolicy,
    runtime::background::background_runtime,
    util::mutex::Mutex,
    validity::LossReason,
};

use super::{
    history::RunHistory,
    record::RunRecord,
    run::{DueRun, Protection},
};

/// The stored outcome of a run that has reached the maximum hold time.
const OVERRUN: &str = "exceeded the maximum hold time";

/// The part of a run that the async and the blocking guard share. Each method takes the job's lock.
#[derive(Debug)]
pub(crate) struct RunRecorder {
    due: DueRun,
    history: RunHistory,
    started: SystemTime,
    marked_done: Mutex<Option<RunHistory>>,
    last_mark: Mutex<Option<Mark>>,
    /// The TTL of the job's locker.
    ttl: Duration,
    /// Set once an overrun has been handled, or must no longer be recorded in the background.
    overrun: OnceCell<()>,
    /// Dropping this stops the task that waits for an overrun.
    alive: watch::Sender<()>,
}

/// What has been reported about the run.
#[derive(Clone, Copy, Debug)]
enum Mark {
    Done,
    Failed,
}

impl RunRecorder {
    /// Starts a pending run. An at-most-once run is recorded first.
    pub(super) async fn start(
        guard: &LockGuard,
        due: DueRun,
        history: RunHistory,
        ttl: Duration,
    ) -> Result<Arc<Self>> {
        let run = Arc::new(Self {
            due,
            history: history.after_takeover(),
            started: SystemTime::now(),
            marked_done: Mutex::default(),
            last_mark: Mutex::default(),
            ttl,
            overrun: OnceCell::new(),
            alive: watch::Sender::default(),
        });
        if run.due.protection == Protection::RecordBeforeStart {
            run.store_done(guard, RunRecord::STARTED).await.map_err(|cause| run.start_error(guard, cause))?;
            // The write can take as long as the lease.
            if !guard.is_held() {
                return Err(run.start_error(guard, guard.lost_error().with_effect(Effect::Possible)));
            }
        }
        guard.restart_max_hold();
        // Any lock that can expire can also get a maximum hold time later, from `limit_hold`.
        if guard.remaining() < Duration::MAX {
            run.watch_for_overrun(guard)?;
        }
        Ok(run)
    }

    /// Records an overrun in the background, because a job that blocks its thread may return after its key was freed.
    fn watch_for_overrun(self: &Arc<Self>, guard: &LockGuard) -> Result<()> {
        let (run, hold, mut alive) = (Arc::downgrade(self), guard.downgrade(), self.alive.subscribe());
        background_runtime()?.spawn(async move {
            let Some(hold) = hold.upgrade() else { return };
            tokio::select! {
                biased;
                _ = alive.changed() => return,
                () = hold.lost() => {}
            }
            if let Some(run) = run.upgrade() {
                run.record_overrun(&*hold).await;
            }
        });
        Ok(())
    }

    /// Records a failure if the lock has reached its maximum hold time, unless the run already has an outcome.
    async fn record_overrun(&self, hold: &dyn Hold) {
        if hold.loss() != Some(LossReason::MaxHold) {
            return;
        }
        let record = || async {
            if self.last_mark.lock().is_none()
                && let Err(error) =
                    hold.write_record(&self.begin_failure(OVERRUN), Durability::Accepted).await
            {
                tracing::warn!(key = ?hold.key(), %error, "cannot write the run history; it won't show this overrun");
            }
        };
        self.overrun.get_or_init(record).await;
    }

    fn start_error(&self, guard: &LockGuard, cause: Error) -> Error {
        let consequence = if cause.effect() == Effect::None {
            "it was not recorded, so it is still pending"
        } else {
            "it may have been recorded, and is then skipped unless you clear the history with `forget_runs`"
        };
        let message = format!("cannot start the at-most-once run {}; {consequence}", self.name());
        let mut error = Error::new(cause.kind(), message).with_key(guard.key()).with_effect(cause.effect());
        if let Some(server) = cause.server() {
            error = error.with_server(server);
        }
        error.non_transient().with_source(cause)
    }

    pub(crate) fn name(&self) -> &str {
        &self.due.name
    }

    pub(super) async fn mark_running(&self, guard: &LockGuard) -> Result<()> {
        guard
            .write_record(
                &self.current().with_running(&self.due, self.record(RunRecord::STARTED)).to_text(),
                Durability::Accepted,
            )
            .await
    }

    pub(crate) async fn mark_done(&self, guard: &LockGuard, outcome: &str) -> Result<()> {
        // The caller may release the lock before the background task has recorded the overrun.
        self.record_overrun(guard.hold()).await;
        // The write can succeed even if this call fails or is cancelled, and an overrun must not overwrite it.
        let _ = self.overrun.set(());
        self.store_done(guard, outcome).await?;
        *self.last_mark.lock() = Some(Mark::Done);
        guard.run_done();
        Ok(())
    }

    async fn store_done(&self, guard: &LockGuard, outcome: &str) -> Result<()> {
        let durability =
            if outcome == RunRecord::STARTED { Durability::Durable } else { Durability::Accepted };
        let history = self.history.with_done(&self.due, self.record(outcome));
        write_history(guard, &history.to_text(), durability, self.ttl).await?;
        *self.marked_done.lock() = Some(history);
        Ok(())
    }

    pub(crate) async fn mark_failed(&self, guard: &LockGuard, outcome: &str) -> Result<()> {
        guard.write_record(&self.begin_failure(outcome), Durability::Accepted).await
    }

    /// Returns the history to store for a failure. The run must not count as done even if that write fails.
    fn begin_failure(&self, outcome: &str) -> String {
        *self.last_mark.lock() = Some(Mark::Failed);
        self.current().with_failed(&self.due, self.record(outcome)).to_text()
    }

    /// Includes an earlier `mark_done`. Otherwise the next machine would repeat work that must not run twice.
    fn current(&self) -> RunHistory {
        self.marked_done.lock().as_ref().unwrap_or(&self.history).clone()
    }

    /// Records how the work finished, unless the work has already recorded that with an outcome of its own.
    pub(crate) async fn finish(&self, guard: &LockGuard, status: Status) -> Result<()> {
        let last_mark = *self.last_mark.lock();
        self.record_overrun(guard.hold()).await;
        let is_overrun = guard.loss_reason() == Some(LossReason::MaxHold);
        match (status, last_mark) {
            (_, None | Some(Mark::Failed)) if is_overrun => Err(guard.lost_error()),
            (Status::Failed, _) if is_overrun => self.mark_failed(guard, OVERRUN).await,
            (Status::Succeeded, Some(_)) | (Status::Failed, Some(Mark::Failed)) => Ok(()),
            (Status::Succeeded, None) => self.mark_done(guard, "").await,
            (Status::Failed, _) => self.mark_failed(guard, "returned an error").await,
            (Status::Panicked, _) => self.mark_failed(guard, "panicked").await,
        }
    }

    fn record(&self, outcome: &str) -> RunRecord {
        RunRecord::new(&self.due.name, self.started, outcome)
    }
}

/// Stores `text` as the key's run history.
///
/// Transient errors, such as a full disk, are retried until the lock is lost, because completed work must not run
/// again. Retrying is safe, since writing the same text twice under the lock is idempotent.
pub(super) async fn write_history(
    guard: &LockGuard,
    text: &str,
    durability: Durability,
    ttl: Duration,
) -> Result<()> {
    let mut effect = Effect::None;
    let mut has_warned = false;
    let policy = RetryPolicy::new(ttl);
    // The guard proves this, so a brief rejection is retried too.
    policy.record_success();
    let mut retries = policy.retries_until_stopped();
    loop {
        // The server would still accept the write, but work that was told to stop may be incomplete.
        if guard.loss_reason() == Some(LossReason::MaxHold) {
            return Err(guard.lost_error().with_effect(effect));
        }
        let Err(error) = guard.write_record(text, durability).await else { return Ok(()) };
        effect = effect.and(error.effect());
        let delay = retries.next_delay(&error).map_err(|error| error.with_effect(effect))?;
        // A server that is out of space can keep renewing the lock for days while it rejects this write.
        if !mem::replace(&mut has_warned, true) {
            tracing::warn!(
                key = ?guard.key(), %error,
                "cannot write the run history; retrying until it succeeds or the lock is lost"
            );
        }
        time::sleep(delay).await;
    }
}
