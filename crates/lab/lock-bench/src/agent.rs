//! Runs a client in a child process, so that it can be killed and its resource use can be measured in isolation.

use std::{
    io::{self, BufRead, BufReader, Lines, Write},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use lock_local::{AnyLocker, LockGuard};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{runtime::Runtime, task::JoinSet};

use crate::{
    clock,
    load::{self, Shape},
    locks,
    sample::Record,
    setup::Setup,
};

/// The number of locks that [`hold`] acquires concurrently.
const CONCURRENCY: usize = 64;

/// The index of a key that no other part of a case uses.
pub(crate) const SPARE_KEY: usize = 10_000_000;

/// The keys of [`Task::Hold`] have indexes above this one.
const HELD_KEYS_START: usize = 100_000;

/// The servers that an agent connects to, and the task that it runs.
#[derive(Deserialize, Serialize)]
pub(crate) struct AgentConfig {
    pub(crate) setup: Setup,
    pub(crate) urls: Vec<String>,
    pub(crate) ttl: Duration,
    pub(crate) task: Task,
}

#[derive(Deserialize, Serialize)]
pub(crate) enum Task {
    /// Repeatedly locks and unlocks one key that all agents share.
    Contend,
    /// Holds this many keys. Each count has its own range of keys, because a killed agent's leases outlive it.
    Hold(usize),
    /// Waits for this many keys.
    Wait(usize),
}

/// The message that an agent prints once it has set up its task.
#[derive(Deserialize, Serialize)]
pub(crate) struct Ready {
    /// How long the setup took.
    pub(crate) seconds: f64,
    /// The agent's memory use right after connecting, in bytes.
    pub(crate) base: u64,
    /// Its memory use after the setup, in bytes.
    pub(crate) memory: u64,
    /// The number of live tokio tasks after the setup.
    pub(crate) tasks: usize,
}

/// The message that an agent prints after each run.
#[derive(Deserialize, Serialize)]
pub(crate) struct RunResult {
    /// The timings of the key that the agent locked repeatedly, if any, and its CPU time.
    pub(crate) record: Record,
    /// How many of the locks that it held were lost.
    pub(crate) lost: usize,
}

/// A handle to an agent process. Dropping it kills the process.
pub(crate) struct Agent {
    process: Child,
    commands: ChildStdin,
    responses: Lines<BufReader<ChildStdout>>,
}

impl Agent {
    /// Starts an agent and waits until it is ready.
    pub(crate) fn start(config: &AgentConfig) -> Result<(Self, Ready)> {
        let program = std::env::current_exe().context("cannot find this program")?;
        let mut process = Command::new(program)
            .args(["agent", &serde_json::to_string(config)?])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run this program again")?;
        let commands = process.stdin.take().context("it is piped")?;
        let responses = BufReader::new(process.stdout.take().context("it is piped")?).lines();
        let mut agent = Self { process, commands, responses };
        let ready = agent.read_response()?;
        Ok((agent, ready))
    }

    /// Starts a run that lasts for `duration`, without waiting for it.
    pub(crate) fn start_run(&mut self, duration: Duration) -> Result<()> {
        writeln!(self.commands, "{}", duration.as_millis()).context("the client process exited")
    }

    /// Waits for the current run to finish, and returns its result.
    pub(crate) fn finish_run(&mut self) -> Result<RunResult> {
        self.read_response()
    }

    /// Returns the agent's current memory use, in bytes.
    pub(crate) fn memory(&self) -> Result<u64> {
        anonymous_rss(&self.process.id().to_string())
    }

    /// Kills the agent without giving it a chance to release its locks.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.process.kill().context("cannot kill the agent")?;
        self.process.wait().context("cannot wait for the agent").map(drop)
    }

    fn read_response<T: DeserializeOwned>(&mut self) -> Result<T> {
        match self.responses.next() {
            Some(line) => Ok(serde_json::from_str(&line?)?),
            None => bail!("the client process exited: {}", self.process.wait()?),
        }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // This fails if the process has already exited.
        let _ = self.kill();
    }
}

/// The entry point of an agent process. Performs one run for each duration on stdin, until stdin is closed.
pub(crate) fn serve(config: &str) -> Result<()> {
    let AgentConfig { setup, urls, ttl, task } = serde_json::from_str(config)?;
    let runtime = Runtime::new()?;
    let locker = runtime.block_on(locks::ours(setup, &urls, ttl))?;
    let base = anonymous_rss("self")?;
    let started = Instant::now();
    let mut guards = Vec::new();
    let mut waiters = JoinSet::new();
    match task {
        Task::Contend => {}
        Task::Hold(count) => guards = runtime.block_on(hold(&locker, first_held_key(count), count))?,
        Task::Wait(count) => {
            for index in 0..count {
                let locker = locker.clone();
                waiters.spawn_on(async move { locker.lock(load::key_name(index)).await }, runtime.handle());
            }
        }
    }
    let tasks = runtime.metrics().num_alive_tasks();
    respond(&Ready {
        seconds: started.elapsed().as_secs_f64(),
        base,
        memory: anonymous_rss("self")?,
        tasks,
    })?;
    let client = vec![Arc::new((*locker).clone())];
    for line in io::stdin().lines() {
        let duration = Duration::from_millis(line?.trim().parse()?);
        let first_key = if matches!(task, Task::Contend) { 0 } else { SPARE_KEY };
        let shape = Shape {
            tasks: 1,
            keys: load::Keys::Contended,
            hold: None,
            batch: 1,
            first_key,
            extra_warm_up: Duration::ZERO,
        };
        let record = if matches!(task, Task::Wait(_)) {
            let start = clock::now();
            let cpu = clock::cpu();
            std::thread::sleep(duration);
            let cpu = clock::cpu() - cpu;
            Record { timings: Vec::new(), start, end: clock::now(), cpu, batch: 1, contended: false }
        } else {
            runtime.block_on(load::drive(client.clone(), shape, duration))?
        };
        let lost = guards.iter().filter(|guard| !guard.is_held()).count();
        respond(&RunResult { record, lost })?;
    }
    Ok(())
}

fn respond(response: &impl Serialize) -> Result<()> {
    println!("{}", serde_json::to_string(response)?);
    Ok(())
}

/// Returns the index of the first key of an agent that holds `count` keys.
pub(crate) fn first_held_key(count: usize) -> usize {
    HELD_KEYS_START + 10 * count
}

/// Acquires `count` consecutive keys, starting at the index `first_key`.
pub(crate) async fn hold(locker: &AnyLocker, first_key: usize, count: usize) -> Result<Vec<LockGuard>> {
    let mut tasks = JoinSet::new();
    for start in first_key..first_key + CONCURRENCY.min(count) {
        let locker = locker.clone();
        tasks.spawn(async move {
            let mut guards = Vec::new();
            for index in (start..first_key + count).step_by(CONCURRENCY) {
                guards.push(locker.lock(load::key_name(index)).await?);
            }
            anyhow::Ok(guards)
        });
    }
    let mut all = Vec::with_capacity(count);
    while let Some(guards) = tasks.join_next().await {
        all.append(&mut guards??);
    }
    Ok(all)
}

/// Returns the resident memory of a process that is not backed by a file, in bytes.
pub(crate) fn anonymous_rss(process: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"));
    let status = status.context("cannot read the memory use of a process on this system")?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kilobytes.map(|kilobytes| kilobytes * 1024).context("this system does not report RssAnon")
}
