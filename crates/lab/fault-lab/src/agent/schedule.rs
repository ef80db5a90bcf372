//! A machine with a schedule, as cron has one: it starts jobs by its own clock, and each run is to happen once.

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

use crate::event::{Event, How, Stage, What, now};

use super::{Agent, Schedule, say, say_at, told, validity::Belief};

const HOUR: Duration = Duration::from_secs(3600);

/// One run as one machine sees it.
struct Turn {
    agent: Arc<Agent>,
    /// In whose name.
    name: u32,
    attempt: u64,
    /// When the run is due, in seconds.
    due: u64,
    /// How long the work takes, and after what part of it the machine may die.
    length: Duration,
    part: f64,
    traps: Option<PathBuf>,
}

/// Starts all jobs until the end of the schedule. Returns the number of the runs, once they are over.
pub(super) async fn keep(agent: &Arc<Agent>, name: u32, schedule: Schedule) -> Result<u64> {
    let mut jobs = JoinSet::new();
    for job in 0..schedule.jobs {
        jobs.spawn(start(Arc::clone(agent), name, schedule.clone(), job));
    }
    let ended: Result<Vec<_>> = jobs.join_all().await.into_iter().collect();
    Ok(ended?.iter().sum())
}

/// Starts one job at each of its times.
async fn start(agent: Arc<Agent>, name: u32, schedule: Schedule, job: u32) -> Result<u64> {
    let Schedule { jobs, from, until, rate, seed, traps } = schedule;
    let [from, until] = [from, until].map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds));
    let runs = Run::every_at(HOUR, HOUR * job / jobs);
    let first: f64 = StdRng::seed_from_u64(seed.wrapping_add(u64::from(job))).random();
    let mut turns = JoinSet::new();
    let mut due = from.max(SystemTime::now());
    loop {
        due += runs.clone().at(due).until_next().expect("the runs have a period");
        if due > until {
            break;
        }
        while let Ok(left) = due.duration_since(SystemTime::now())
            && !left.is_zero()
        {
            // why: the machine waits for the time of its schedule
            time::sleep(left.div_f64(rate)).await;
        }
        let seconds = due.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        // From a millisecond to three hours, and short ones more often: otherwise each run would wait for those before.
        // By steps of the golden ratio, no long run follows another.
        let drawn = (first + 0.618 * (seconds / HOUR.as_secs()) as f64).fract();
        let longest = 3.0 * HOUR.as_secs_f64() / rate;
        let turn = Turn {
            agent: Arc::clone(&agent),
            name,
            attempt: agent.next_attempt(),
            due: seconds,
            length: Duration::from_secs_f64(0.001 * (longest / 0.001).powf(drawn)),
            part: rand::random(),
            traps: traps.clone(),
        };
        let (lock, run) = (format!("job {job}"), runs.clone().at(due));
        turns.spawn(async move { turn.take(lock, run).await });
    }
    let ended: Result<Vec<_>> = turns.join_all().await.into_iter().collect();
    Ok(ended?.len() as u64)
}

impl Turn {
    /// Does the run, unless another machine does it.
    async fn take(mut self, lock: String, run: Run) -> Result<()> {
        let (belief, guard) = loop {
            match self.ask(&lock, &run).await {
                Ok(Some(given)) => break given,
                Ok(None) => return Ok(()),
                // The lock may also be lost before the record was read.
                Err(error) if error.is_transient() || error.kind() == ErrorKind::Lost => {
                    // why: servers that are busy are not to be flooded
                    time::sleep(Duration::from_millis(100)).await;
                    self.attempt = self.agent.next_attempt();
                }
                Err(error) => {
                    self.say(Stage::GaveUp);
                    return Err(error);
                }
            }
        };
        let done = tokio::select! {
            done = self.work(&guard) => done,
            () = belief.watch(&guard) => unreachable!("it never ends"),
        };
        let done = done.or_else(|error| {
            let is_lost = error.kind() == ErrorKind::Lost;
            self.say(if is_lost { Stage::Lost } else { Stage::GaveUp });
            if is_lost { Ok(()) } else { Err(error) }
        });
        let (name, attempt) = (self.name, self.attempt);
        say(name, What::Releasing { attempt });
        let released = guard.into_guard().release().await;
        say(name, What::Released { attempt, error: released.as_ref().err().map(told) });
        done
    }

    /// Asks for the run. `None`: it is done.
    async fn ask(&self, lock: &str, run: &Run) -> Result<Option<(Belief, RunGuard)>> {
        let Self { name, attempt, .. } = *self;
        say(name, What::Invoked { attempt, lock: lock.to_owned(), how: How::Wait });
        self.is_at(Stage::Due);
        let once = tokio::select! {
            once = self.agent.locker.once(lock, run) => once,
            () = self.wait() => unreachable!("it never ends"),
        };
        let at = now();
        match once {
            Ok(Once::Mine(guard)) => Ok(Some((Belief::begin(&self.agent, name, attempt, at, &guard), guard))),
            Ok(Once::Done(_)) => {
                say_at(at, name, What::Busy { attempt });
                self.say(Stage::Told);
                Ok(None)
            }
            Err(error) => {
                let (kind, message) = told(&error);
                say_at(at, name, What::Failed { attempt, kind, message });
                Err(error)
            }
        }
    }

    async fn work(&self, guard: &RunGuard) -> Result<()> {
        let work = async {
            // why: the work takes some time
            time::sleep(self.length.mul_f64(self.part)).await;
            self.may_die(Stage::Works);
            time::sleep(self.length.mul_f64(1.0 - self.part)).await;
        };
        let attempt = self.attempt;
        say(self.name, What::Entered { attempt });
        self.say(Stage::Works);
        let worked = guard.run(work).await;
        say(self.name, What::Left { attempt });
        worked?;
        self.is_at(Stage::Worked);
        guard.mark_done("").await?;
        self.is_at(Stage::Recorded);
        Ok(())
    }

    /// Dies if there is a trap for those who wait, and never ends otherwise.
    async fn wait(&self) {
        loop {
            // why: whoever waits for so long waits for another machine
            time::sleep(Duration::from_millis(50)).await;
            self.may_die(Stage::Waits);
        }
    }

    fn say(&self, stage: Stage) {
        say(self.name, What::Run { attempt: self.attempt, run: self.due, stage });
    }

    fn is_at(&self, stage: Stage) {
        self.say(stage);
        self.may_die(stage);
    }

    /// Kills the process if there is a trap at this stage.
    fn may_die(&self, stage: Stage) {
        let Some(traps) = &self.traps else { return };
        if fs::remove_file(traps.join(format!("{stage:?}"))).is_err() {
            return;
        }
        // The output is kept, so that nobody says anything after.
        let mut output = io::stdout().lock();
        let what = What::Dies { attempt: self.attempt, stage };
        let event = Event { at: now(), agent: self.name, what };
        serde_json::to_writer(&mut output, &event).expect("an event is JSON");
        writeln!(output).expect("the lab reads");
        kill_process(getpid(), Signal::KILL).expect("a process may kill itself");
    }
}
