//! Simulates a machine that starts jobs by its own clock, like cron. Each run must happen once across all machines.

use std::{
    fs,
    io::{self, Write},
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use lock_core::{ErrorKind, Once, Result, Run, RunGuard};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use rustix::process::{Signal, getpid, kill_process};
use tokio::{task::JoinSet, time};

use crate::event::{AcquireMode, Event, EventKind, Stage, now};

use super::{Agent, Schedule, emit, emit_at, error_parts, validity::ValidityTracker};

const HOUR: Duration = Duration::from_secs(3600);

/// One machine's attempt at one run of a job.
struct ScheduledRun {
    agent: Arc<Agent>,
    /// The agent to which the events are attributed.
    agent_id: u32,
    attempt: u64,
    /// When the run is due, in seconds.
    due: u64,
    /// How long the work takes. The machine can crash after `crash_fraction` of this time.
    duration: Duration,
    crash_fraction: f64,
    crash_points: Option<PathBuf>,
}

/// Runs all jobs until the end of the schedule, waits for them to finish, and returns the number of runs.
pub(super) async fn run(agent: &Arc<Agent>, agent_id: u32, schedule: Schedule) -> Result<u64> {
    let mut jobs = JoinSet::new();
    for job in 0..schedule.jobs {
        jobs.spawn(run_job(Arc::clone(agent), agent_id, schedule.clone(), job));
    }
    let results: Result<Vec<_>> = jobs.join_all().await.into_iter().collect();
    Ok(results?.iter().sum())
}

/// Starts one job every time that it is due.
async fn run_job(agent: Arc<Agent>, agent_id: u32, schedule: Schedule, job: u32) -> Result<u64> {
    let Schedule { jobs, from, until, rate, seed, crash_points } = schedule;
    let [from, until] = [from, until].map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds));
    let runs = Run::every_at(HOUR, HOUR * job / jobs);
    let first: f64 = StdRng::seed_from_u64(seed.wrapping_add(u64::from(job))).random();
    let mut tasks = JoinSet::new();
    let mut due = from.max(SystemTime::now());
    loop {
        due += runs.clone().at(due).until_next().expect("the runs have a period");
        if due > until {
            break;
        }
        while let Ok(remaining) = due.duration_since(SystemTime::now())
            && !remaining.is_zero()
        {
            // why: the machine waits until the run is due
            time::sleep(remaining.div_f64(rate)).await;
        }
        let seconds = due.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        // Durations range from a millisecond to three hours. Short ones are more likely, because every run would
        // otherwise wait for its predecessors. Stepping by the golden ratio avoids two long runs in a row.
        let fraction = (first + 0.618 * (seconds / HOUR.as_secs()) as f64).fract();
        let max_seconds = 3.0 * HOUR.as_secs_f64() / rate;
        let scheduled = ScheduledRun {
            agent: Arc::clone(&agent),
            agent_id,
            attempt: agent.next_attempt(),
            due: seconds,
            duration: Duration::from_secs_f64(0.001 * (max_seconds / 0.001).powf(fraction)),
            crash_fraction: rand::random(),
            crash_points: crash_points.clone(),
        };
        let lock = format!("job {job}");
        let run = runs.clone().at(due);
        tasks.spawn(async move { scheduled.execute(lock, run).await });
    }
    let results: Result<Vec<_>> = tasks.join_all().await.into_iter().collect();
    Ok(results?.len() as u64)
}

impl ScheduledRun {
    /// Executes the run, unless another machine does.
    async fn execute(mut self, lock: String, run: Run) -> Result<()> {
        let (validity, guard) = loop {
            match self.acquire(&lock, &run).await {
                Ok(Some(acquired)) => break acquired,
                Ok(None) => return Ok(()),
                // The lock can also be lost before the run history has been read.
                Err(error) if error.is_transient() || error.kind() == ErrorKind::Lost => {
                    // why: this avoids flooding busy servers
                    time::sleep(Duration::from_millis(100)).await;
                    self.attempt = self.agent.next_attempt();
                }
                Err(error) => {
                    self.emit(Stage::GaveUp);
                    return Err(error);
                }
            }
        };
        let done = tokio::select! {
            done = self.work(&guard) => done,
            () = validity.watch(&guard) => unreachable!("this future never resolves"),
        };
        let done = done.or_else(|error| {
            let is_lost = error.kind() == ErrorKind::Lost;
            self.emit(if is_lost { Stage::Lost } else { Stage::GaveUp });
            if is_lost { Ok(()) } else { Err(error) }
        });
        let agent_id = self.agent_id;
        let attempt = self.attempt;
        emit(agent_id, EventKind::Releasing { attempt });
        let released = guard.into_guard().release().await;
        emit(agent_id, EventKind::Released { attempt, error: released.as_ref().err().map(error_parts) });
        done
    }

    /// Acquires the run. Returns `None` if it is already done.
    async fn acquire(&self, lock: &str, run: &Run) -> Result<Option<(ValidityTracker, RunGuard)>> {
        let Self { agent_id, attempt, .. } = *self;
        emit(agent_id, EventKind::Invoked { attempt, lock: lock.to_owned(), mode: AcquireMode::Wait });
        self.enter(Stage::Due);
        let once = tokio::select! {
            once = self.agent.locker.once(lock, run) => once,
            () = self.crash_while_waiting() => unreachable!("this future never resolves"),
        };
        let at = now();
        match once {
            Ok(Once::Mine(guard)) => {
                Ok(Some((ValidityTracker::new(&self.agent, agent_id, attempt, at, &guard), guard)))
            }
            Ok(Once::Done(_)) => {
                emit_at(at, agent_id, EventKind::Busy { attempt });
                self.emit(Stage::AlreadyDone);
                Ok(None)
            }
            Err(error) => {
                let (kind, message) = error_parts(&error);
                emit_at(at, agent_id, EventKind::Failed { attempt, kind, message });
                Err(error)
            }
        }
    }

    async fn work(&self, guard: &RunGuard) -> Result<()> {
        let work = async {
            // why: the work takes some time
            time::sleep(self.duration.mul_f64(self.crash_fraction)).await;
            self.crash_if_requested(Stage::Working);
            time::sleep(self.duration.mul_f64(1.0 - self.crash_fraction)).await;
        };
        let attempt = self.attempt;
        emit(self.agent_id, EventKind::WorkStarted { attempt });
        self.emit(Stage::Working);
        let worked = guard.run(work).await;
        emit(self.agent_id, EventKind::WorkFinished { attempt });
        worked?;
        self.enter(Stage::Worked);
        guard.mark_done("").await?;
        self.enter(Stage::Recorded);
        Ok(())
    }

    /// Crashes when the lab requests the crash of a waiter. Never returns.
    async fn crash_while_waiting(&self) {
        loop {
            // why: an acquire that takes this long is waiting for another machine
            time::sleep(Duration::from_millis(50)).await;
            self.crash_if_requested(Stage::Waiting);
        }
    }

    fn emit(&self, stage: Stage) {
        emit(self.agent_id, EventKind::Run { attempt: self.attempt, run: self.due, stage });
    }

    fn enter(&self, stage: Stage) {
        self.emit(stage);
        self.crash_if_requested(stage);
    }

    /// Kills the process if the lab has requested a crash at this stage.
    fn crash_if_requested(&self, stage: Stage) {
        let Some(crash_points) = &self.crash_points else { return };
        if fs::remove_file(crash_points.join(format!("{stage:?}"))).is_err() {
            return;
        }
        // Stdout stays locked, so that no other task can log an event after this one.
        let mut output = io::stdout().lock();
        let kind = EventKind::Crashed { attempt: self.attempt, stage };
        let event = Event { at: now(), agent: self.agent_id, kind };
        serde_json::to_writer(&mut output, &event).expect("events are serializable");
        writeln!(output).expect("the lab reads stdout");
        kill_process(getpid(), Signal::KILL).expect("a process may kill itself");
    }
}
