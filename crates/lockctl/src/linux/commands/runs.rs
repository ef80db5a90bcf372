//! `lockctl runs`: shows when a scheduled job last ran, and when it is due again.

use std::{
    io::{self, IsTerminal},
    time::{Duration, Instant, SystemTime},
};

use futures_util::{StreamExt, TryStreamExt, stream};
use lock_any::{AnyLocker, OptionalExt, RunHistory, RunRecord, inspect::Identity};
use serde::Serialize;
use tokio::time;

use crate::linux::{
    admin::{self, Access, Jobs, WAIT_TIMEOUT, with_retries},
    cli::Runs,
    output::{
        exit::{ExitReason, Logger, code},
        print,
        table::{Row, Table},
        text::{self, format_key, format_rounded, format_time},
    },
    run_outcome::{STARTED, describe, is_failure},
};

/// How many histories are read concurrently. Every backend allows this many requests in flight.
const MAX_READS: usize = 32;

const HEADINGS: [&str; 8] =
    ["KEY", "LAST RUN", "OUTCOME", "MACHINE", "ENDED", "TOOK", "NEXT DUE", "FAILED SINCE"];

/// The status of a job, as printed by `--json`. The fields of the last run are `None` if the job has never run.
#[derive(Debug, Default, Serialize)]
struct Job {
    key: String,
    run: Option<String>,
    outcome: Option<String>,
    machine: Option<String>,
    started: Option<String>,
    ended: Option<String>,
    took_seconds: Option<f64>,
    next_due: Option<String>,
    /// Whether a whole period has passed without a run, or the job has never run.
    is_overdue: Option<bool>,
    /// The latest failure or crash, unless a run has succeeded since.
    failure: Option<Failure>,
}

#[derive(Debug, Serialize)]
struct Failure {
    run: String,
    outcome: String,
    machine: String,
    ended: Option<String>,
}

pub(crate) fn main(runs: Runs) -> Result<u8, ExitReason> {
    let Runs { keys, every, forget, json, server, also } = runs;
    if forget {
        admin::with_history(&server, &also, &keys, Access::Lock, async |jobs, _| {
            forget_all(&jobs.locks, &jobs.keys).await
        })?;
        return Ok(0);
    }
    let histories = admin::with_history(&server, &also, &keys, Access::Inspect, async |jobs, secondary| {
        let reads = stream::iter(0..keys.len()).map(|index| read(jobs, secondary, index, every));
        Ok(reads.buffered(MAX_READS).try_collect::<Vec<History>>().await?)
    })?;
    // Without a lock table, nothing has run.
    let histories = histories.unwrap_or_else(|| vec![History::default(); keys.len()]);
    let now = SystemTime::now();
    let jobs: Vec<Job> =
        keys.into_iter().zip(&histories).map(|(key, history)| Job::new(key, history, every, now)).collect();
    if json {
        print(jobs.iter().map(text::json).collect::<io::Result<Vec<String>>>()?)?;
    } else {
        let rows: Vec<Row<8>> = jobs.iter().map(Job::cells).collect();
        print(Table::new(HEADINGS.map(|heading| (heading, "-"))).lines(&rows, true))?;
    }
    Ok(if jobs.iter().all(|job| job.run.is_some()) { 0 } else { code::FREE })
}

#[derive(Clone, Default)]
struct History {
    runs: RunHistory,
    /// A run that has no outcome, although its holder is gone.
    crashed: Option<RunRecord>,
}

/// Reads the history of the job at `index`.
async fn read(
    jobs: &Jobs,
    secondary: Option<&Jobs>,
    index: usize,
    every: Option<Duration>,
) -> lock_any::Result<History> {
    let read_runs = || with_retries(|| jobs.locks.run_history(&jobs.keys[index]));
    let runs = read_runs().await?;
    let Some(unfinished) = runs.unfinished(every).cloned() else {
        return Ok(History { runs, crashed: None });
    };
    for side in [jobs].into_iter().chain(secondary) {
        if is_running(&unfinished, &side.locks, &side.keys[index]).await? {
            return Ok(History { runs, crashed: None });
        }
    }
    // The run may have finished between the two requests.
    let runs = read_runs().await?;
    Ok(History { crashed: (runs.unfinished(every) == Some(&unfinished)).then_some(unfinished), runs })
}

/// Returns whether `key` has a holder that can be the one that started `run`.
async fn is_running(run: &RunRecord, locks: &AnyLocker, key: &str) -> lock_any::Result<bool> {
    // For the run's own holder, both times come from the same clock.
    let came_later = |identity: Identity| identity.since > run.started + Duration::from_secs(1);
    match with_retries(|| locks.holder(key)).await {
        Ok(holder) => Ok(holder
            .is_some_and(|holder| !admin::has_expired(&holder) && !holder.identity.is_some_and(came_later))),
        Err(error) if error.is_transient() => Err(error),
        // The user may only be allowed to read the history.
        Err(error) => {
            Logger::DEFAULT
                .print(format_args!("warning: cannot check whether the job is still running: {error}"));
            Ok(false)
        }
    }
}

/// The most round trips that locking a key, clearing its history and releasing it take.
const FORGET_ROUND_TRIPS: u32 = 8;

async fn forget_all(locks: &AnyLocker, keys: &[String]) -> Result<(), ExitReason> {
    for key in keys {
        // A slow or unreachable server must not look like a running job. An unreadable history can still be cleared.
        let start = Instant::now();
        if let Err(error) = with_retries(|| locks.run_history(key)).await
            && error.is_transient()
        {
            return Err(error.into());
        }
        let timeout = WAIT_TIMEOUT + FORGET_ROUND_TRIPS * start.elapsed();
        let forget = || time::timeout(timeout, locks.forget_runs(key));
        let mut attempt = forget().await;
        // Unlike the attempt, this outlasts a recovery pause.
        if attempt.is_err() && locks.try_lock(key).await.optional()?.is_some() {
            attempt = forget().await;
        }
        let Ok(result) = attempt else {
            let message = format!(
                "timed out after {WAIT_TIMEOUT:?} while clearing the run history of {key:?}; the job may be \
                 running, so retry when it has finished"
            );
            return Err(ExitReason::new(code::BUSY, message));
        };
        result?;
    }
    Ok(())
}

impl Job {
    fn new(key: String, history: &History, every: Option<Duration>, now: SystemTime) -> Self {
        let History { runs, crashed } = history;
        let last = runs.done(every);
        let failures = [last.filter(|last| is_failure(&last.outcome)), crashed.as_ref(), runs.failed(every)];
        let failure = failures.into_iter().flatten().max_by_key(|failure| failure.done);
        // A record from the future prevents every machine from starting the next run.
        let plausible = last.filter(|last| !last.is_from_future(now));
        let next = every.zip(plausible).and_then(|(every, last)| last.due().checked_add(every));
        let is_late = |every| {
            let late = next.map(|next| now.duration_since(next).unwrap_or_default());
            plausible.is_none() || late.is_some_and(|late| late >= every)
        };
        let ended = last.filter(|last| last.outcome != STARTED);
        let took = ended.map(|last| last.done.duration_since(last.started).unwrap_or_default());
        Self {
            key,
            run: last.map(|last| last.run.clone()),
            outcome: last.map(|last| last.outcome.clone()),
            machine: last.map(|last| last.by.clone()),
            started: last.and_then(|last| format_time(last.started)),
            ended: ended.and_then(|last| format_time(last.done)),
            took_seconds: took.map(|took| took.as_secs_f64()),
            next_due: next.and_then(format_time),
            is_overdue: every.map(is_late),
            failure: failure.map(|failed| Failure {
                run: failed.run.clone(),
                outcome: failed.outcome.clone(),
                machine: failed.by.clone(),
                ended: format_time(failed.done).filter(|_| failed.outcome != STARTED),
            }),
        }
    }

    fn cells(&self) -> Row<8> {
        let took = self.took_seconds.map(|seconds| format_rounded(Duration::from_secs_f64(seconds)));
        let next = match (&self.next_due, self.is_overdue) {
            (Some(next), Some(true)) => Some(format!("overdue since {next}")),
            (None, Some(true)) => Some("overdue".to_owned()),
            // A time after the year 9999 can't be formatted.
            (next, is_overdue) => next.clone().or(is_overdue.map(|_| "-".to_owned())),
        };
        let failure = self.failure.as_ref().map(|Failure { run, outcome, machine, ended }| {
            if outcome == STARTED {
                return format!("run {run} did not finish, on {machine}");
            }
            let outcome = if outcome.is_empty() { "failed".to_owned() } else { describe(outcome) };
            format!("{outcome}, on {machine} at {}", ended.as_deref().unwrap_or("-"))
        });
        let run = self.run.clone().unwrap_or_else(|| "never".to_owned());
        [
            Some(format_key(&self.key, io::stdout().is_terminal())),
            Some(run),
            self.outcome.as_deref().map(describe),
            self.machine.clone(),
            self.ended.clone(),
            took,
            next,
            failure,
        ]
    }
}
