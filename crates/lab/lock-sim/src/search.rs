//! Runs many seeds in parallel, each in its own process, and minimizes failures.

use std::{
    collections::BTreeMap,
    env, fmt,
    num::NonZeroUsize,
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use indicatif::{ProgressBar, ProgressStyle};

use crate::{locks::Lock, world::Outcome};

/// How many failures a search collects before it picks the smallest.
pub(crate) const MAX_FAILURES: usize = 8;

/// The parameters of a search.
#[derive(Clone, Debug)]
pub(crate) struct Search {
    pub(crate) locks: Vec<Lock>,
    pub(crate) first: u64,
    pub(crate) time: Duration,
    pub(crate) jobs: usize,
    /// The name of the bug to inject.
    pub(crate) bug: Option<String>,
}

/// A finished run.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    lock: Lock,
    seed: u64,
    outcome: Outcome,
}

/// The totals of all runs in a search.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    pub(crate) runs: u64,
    /// In virtual milliseconds.
    pub(crate) time: u64,
    pub(crate) counts: BTreeMap<String, u64>,
}

impl Run {
    /// Returns the kind of failure, which is the text before the first colon.
    pub(crate) fn kind(&self) -> Option<&str> {
        self.outcome.failure.as_deref().and_then(|failure| failure.split(':').next())
    }

    fn events(&self) -> &[String] {
        &self.outcome.events
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failure = self.outcome.failure.as_deref().unwrap_or_default();
        write!(f, "{}, seed {}: {failure}", self.lock.name(), self.seed)
    }
}

fn finish(run: Child) -> Result<Outcome> {
    let output = run.wait_with_output()?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    match stdout.lines().last().map(serde_json::from_str) {
        Some(Ok(outcome)) => Ok(outcome),
        _ => {
            let errors = String::from_utf8_lossy(&output.stderr);
            let failure = format!("crash: the run exited with {}: {}", output.status, errors.trim());
            Ok(Outcome { failure: Some(failure), ..Outcome::default() })
        }
    }
}

impl Search {
    /// Runs all `known_seeds`, and then new seeds until the time is up. Stops once `max_failures` runs have failed.
    /// Prints each failure immediately, and returns the one with the fewest events.
    pub(crate) fn run(
        &self,
        known_seeds: &[(Lock, u64)],
        max_failures: usize,
    ) -> Result<(Option<Run>, Totals)> {
        let started = Instant::now();
        let mut totals = Totals::default();
        let style = ProgressStyle::with_template("{elapsed} of {len} s {wide_bar} {msg}")?;
        let bar = ProgressBar::new(self.time.as_secs()).with_style(style);
        let new = (self.first..).flat_map(|seed| self.locks.iter().map(move |lock| (*lock, seed)));
        let new = new.take_while(|_| started.elapsed() < self.time);
        let mut seeds = known_seeds.iter().copied().filter(|(lock, _)| self.locks.contains(lock)).chain(new);
        let mut running = 0;
        let mut found = Vec::<Run>::new();
        // Some runs take twenty times as long as others, so start the next as soon as any has finished.
        let (sender, receiver) = mpsc::channel();
        loop {
            while found.len() < max_failures && running < self.jobs {
                let Some((lock, seed)) = seeds.next() else { break };
                let run = self.command(lock, seed, None)?.spawn()?;
                let sender = sender.clone();
                thread::spawn(move || sender.send(finish(run).map(|outcome| Run { lock, seed, outcome })));
                running += 1;
            }
            if running == 0 {
                break;
            }
            let run = receiver.recv()??;
            let outcome = &run.outcome;
            running -= 1;
            totals.runs += 1;
            totals.time += outcome.time;
            for (name, count) in &outcome.counts {
                *totals.counts.entry(name.clone()).or_default() += count;
            }
            bar.set_position(started.elapsed().as_secs());
            bar.set_message(format!("{} runs", totals.runs));
            if outcome.failure.is_some() {
                bar.suspend(|| println!("{run}"));
                found.push(run);
            }
        }
        bar.finish_and_clear();
        Ok((found.into_iter().min_by_key(|found| found.events().len()), totals))
    }

    /// Returns whether a failing seed passes without the injected bug.
    pub(crate) fn passes_without_bug(&self, found: &Run) -> Result<bool> {
        let control = Self { bug: None, ..self.clone() }.command(found.lock, found.seed, None)?.spawn()?;
        Ok(finish(control)?.failure.is_none())
    }

    /// Returns the command that runs a seed, with all events or only with some.
    fn command(&self, lock: Lock, seed: u64, only: Option<&[String]>) -> Result<Command> {
        let mut command = Command::new(env::current_exe()?);
        command.args(["--report", "--lock", &lock.name(), "--seed", &seed.to_string()]);
        command.args(self.bug.iter().map(|name| format!("--plant={name}")));
        // A run that crashed has reported no events.
        command.args(
            only.filter(|events| !events.is_empty()).map(|events| format!("--only={}", events.join(","))),
        );
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }

    /// Removes events as long as the run still fails in the same way, for at most `time`.
    pub(crate) fn shrink(&self, found: Run, time: Duration) -> Result<Run> {
        let started = Instant::now();
        let bar = ProgressBar::new_spinner();
        let mut best = found;
        let mut chunk_size = best.events().len().div_ceil(2);
        while chunk_size > 0 && started.elapsed() < time {
            bar.set_message(format!("{} events left", best.events().len()));
            bar.tick();
            match self.smaller(&best, chunk_size)? {
                Some(smaller) => best = smaller,
                None => chunk_size /= 2,
            }
            chunk_size = chunk_size.min(best.events().len());
        }
        bar.finish_and_clear();
        Ok(best)
    }

    /// Returns a run that fails in the same way with `chunk_size` consecutive events removed, if there is one.
    fn smaller(&self, found: &Run, chunk_size: usize) -> Result<Option<Run>> {
        let events = found.events();
        let starts: Vec<_> = (0..events.len()).step_by(chunk_size).collect();
        for group in starts.chunks(self.jobs) {
            let runs = group.iter().map(|from| {
                let kept = events[..*from].iter().chain(events.iter().skip(from + chunk_size));
                Ok(self.command(found.lock, found.seed, Some(&kept.cloned().collect::<Vec<_>>()))?.spawn()?)
            });
            let mut smaller = None;
            for run in runs.collect::<Result<Vec<_>>>()? {
                let other = Run { outcome: finish(run)?, ..found.clone() };
                if other.kind() == found.kind() && other.events().len() < events.len() {
                    smaller = Some(other);
                }
            }
            if smaller.is_some() {
                return Ok(smaller);
            }
        }
        Ok(None)
    }

    /// Replays a run, and prints its trace.
    pub(crate) fn replay(&self, found: &Run) -> Result<()> {
        let mut command = self.command(found.lock, found.seed, Some(found.events()))?;
        let args = command.get_args().skip(1).map(|arg| arg.to_string_lossy().into_owned());
        let args = args.collect::<Vec<_>>().join(" ");
        println!("\nTo reproduce it with the same build: cargo xtask sim --story {args}\n");
        command.arg("--story").stdout(Stdio::inherit());
        ensure!(
            !command.status()?.success(),
            "the failure did not reproduce, so the simulation is not deterministic"
        );
        Ok(())
    }
}

/// Returns how many runs the machine can execute in parallel.
pub(crate) fn cpu_count() -> NonZeroUsize {
    thread::available_parallelism().unwrap_or(NonZeroUsize::MIN)
}
