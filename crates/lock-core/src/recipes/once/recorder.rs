//! Writes the records of a run that is in progress.

use std::{mem, time::SystemTime};

use tokio::time;

use crate::{
    error::{Effect, Error, Result},
    guard::LockGuard,
    recipes::outcome::Status,
    util::{mutex::Mutex, retry::RetryPolicy},
};

use super::{
    history::RunHistory,
    record::RunRecord,
    run::{DueRun, Protection},
};

/// The part of a run that the async and the blocking guard share. Each method takes the job's lock.
#[derive(Debug)]
pub(crate) struct RunRecorder {
    due: DueRun,
    history: RunHistory,
    started: SystemTime,
    marked_done: Mutex<Option<RunHistory>>,
    last_mark: Mutex<Option<Mark>>,
}

/// What the application has reported itself.
#[derive(Clone, Copy, Debug)]
enum Mark {
    Done,
    Failed,
}

impl RunRecorder {
    /// Starts a pending run. An at-most-once run is recorded first.
    pub(super) async fn start(guard: &LockGuard, due: DueRun, history: RunHistory) -> Result<Self> {
        let started = SystemTime::now();
        let run = Self { due, history, started, marked_done: Mutex::default(), last_mark: Mutex::default() };
        if run.due.protection == Protection::RecordBeforeStart {
            run.store_done(guard, RunRecord::STARTED).await.map_err(|cause| run.start_error(guard, cause))?;
            // The write can take as long as the lease.
            if !guard.is_held() {
                return Err(run.start_error(guard, guard.lost_error().with_effect(Effect::Possible)));
            }
        }
        Ok(run)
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

    pub(crate) async fn mark_done(&self, guard: &LockGuard, outcome: &str) -> Result<()> {
        self.store_done(guard, outcome).await?;
        *self.last_mark.lock() = Some(Mark::Done);
        guard.run_done();
        Ok(())
    }

    async fn store_done(&self, guard: &LockGuard, outcome: &str) -> Result<()> {
        let history = self.history.with_done(&self.due, self.record(outcome));
        write_history(guard, &history.to_text()).await?;
        *self.marked_done.lock() = Some(history);
        Ok(())
    }

    pub(crate) async fn mark_failed(&self, guard: &LockGuard, outcome: &str) -> Result<()> {
        let failed = {
            // Preserve an earlier `mark_done`. Otherwise the next machine would repeat work that must not run twice.
            let marked_done = self.marked_done.lock();
            let history = marked_done.as_ref().unwrap_or(&self.history);
            history.with_failed(&self.due, self.record(outcome))
        };
        // This comes first, because the run must not count as done even if the write fails or is cancelled.
        *self.last_mark.lock() = Some(Mark::Failed);
        guard.write_record(&failed.to_text()).await
    }

    /// Records how the work finished, unless the work has already recorded that with an outcome of its own.
    pub(crate) async fn finish(&self, guard: &LockGuard, status: Status) -> Result<()> {
        let last_mark = *self.last_mark.lock();
        match (status, last_mark) {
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
pub(super) async fn write_history(guard: &LockGuard, text: &str) -> Result<()> {
    let mut effect = Effect::None;
    let mut has_warned = false;
    let mut retries = RetryPolicy::fallback().unlimited_retries();
    loop {
        let Err(error) = guard.write_record(text).await else { return Ok(()) };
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
