//! An agent is a client in a separate process. It runs the same test binary, and executes commands that it receives as
//! lines of JSON.

pub(crate) mod exiting;
pub mod stdio;

use std::{env, process::ExitCode, process::Stdio, time::Duration};

use lock_core::{AnyLocker, Error, FencingToken, Key, LockGuard, OptionalExt, Permit, backend::BootInstant};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use test_cluster::Scaled;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command as ProcessCommand},
    runtime::Runtime,
    time,
};

use crate::{
    AnyFixture, Fixture,
    steps::{self, within},
};

/// The environment variable that makes the test binary run as an agent. It contains the address to connect to.
pub const ADDRESS: &str = "LOCK_CONFORMANCE_AGENT";

const TTL: &str = "LOCK_CONFORMANCE_AGENT_TTL_MS";

/// The timeout for an agent's response. `Command::Contend` takes the longest.
const TIMEOUT: Scaled = Scaled::from_secs(45);

/// A command from the test to an agent.
#[derive(Debug, Deserialize, Serialize)]
enum Command {
    /// Acquire a key, or a permit if `permits` is the size of a semaphore, and keep holding it.
    Take { key: String, permits: Option<usize>, waits: bool },
    /// Wait for a shared lock on the key, and keep it.
    Read { key: String },
    /// Acquire the key, hold it briefly and release it, `rounds` times.
    Contend { key: String, rounds: usize },
    /// Report whether the lock is held.
    Status,
    /// Release the lock.
    Release,
}

/// An agent's response. Before the first command, the agent sends one to report that it has connected.
#[derive(Debug, Deserialize, Serialize)]
enum Reply {
    Done,
    Acquired { token: u64 },
    Busy,
    Contended { sections: Vec<CriticalSection> },
    Status { held: bool },
    Failed { kind: String, message: String },
}

/// One execution of a critical section. The times are nanoseconds of the boot clock, which all processes share.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct CriticalSection {
    pub(crate) token: u64,
    pub(crate) entered: u64,
    pub(crate) left: u64,
}

/// The test's handle to an agent. Dropping it kills the agent, which also exits if the test process does.
pub(crate) struct Agent {
    process: Child,
    commands: ChildStdin,
    replies: Lines<BufReader<ChildStdout>>,
}

impl Agent {
    /// Starts an agent whose client has leases of `ttl`.
    pub(crate) async fn start(fx: &AnyFixture, ttl: Duration) -> Self {
        let address = fx.address().expect("the property requires an address");
        let mut process = ProcessCommand::new(env::current_exe().expect("the path of the test binary"))
            .env(ADDRESS, address)
            .env(TTL, ttl.as_millis().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("the test binary can be run again");
        let commands = process.stdin.take().expect("it is piped");
        let replies = BufReader::new(process.stdout.take().expect("it is piped")).lines();
        let mut agent = Self { process, commands, replies };
        let reply = agent.reply().await;
        assert!(matches!(reply, Reply::Done), "an agent must connect; it responded with {reply:?}");
        agent
    }

    async fn acquire(&mut self, key: &Key, permits: Option<usize>) -> FencingToken {
        match self.request(&Command::Take { key: key.as_str().to_owned(), permits, waits: false }).await {
            Reply::Acquired { token } => FencingToken::new(token),
            reply => panic!("{key:?} must be free to an agent, which responded with {reply:?}"),
        }
    }

    /// Acquires `key`, which must be free.
    pub(crate) async fn take(&mut self, key: &Key) -> FencingToken {
        self.acquire(key, None).await
    }

    /// Acquires a shared lock on `key`.
    pub(crate) async fn read(&mut self, key: &Key) {
        let reply: Reply = self.request(&Command::Read { key: key.as_str().to_owned() }).await;
        assert!(matches!(reply, Reply::Done), "an agent must get a shared lock on {key:?}: {reply:?}");
    }

    /// Acquires a permit of the semaphore `name`, which must have a free one.
    pub(crate) async fn take_permit(&mut self, name: &Key, count: usize) -> FencingToken {
        self.acquire(name, Some(count)).await
    }

    /// Makes the agent wait for a permit of the semaphore `name`. Returns without waiting for the response.
    pub(crate) async fn start_waiting_for_permit(&mut self, name: &Key, count: usize) {
        self.send(&Command::Take { key: name.as_str().to_owned(), permits: Some(count), waits: true }).await;
    }

    /// Makes the agent wait for `key`. Returns without waiting for the response.
    pub(crate) async fn start_waiting(&mut self, key: &Key) {
        self.send(&Command::Take { key: key.as_str().to_owned(), permits: None, waits: true }).await;
    }

    /// Executes a critical section under `key` repeatedly, and returns the times of each execution.
    pub(crate) async fn contend(&mut self, key: &Key, rounds: usize) -> Vec<CriticalSection> {
        match self.request(&Command::Contend { key: key.as_str().to_owned(), rounds }).await {
            Reply::Contended { sections } => sections,
            reply => panic!("an agent contending for {key:?} responded with {reply:?}"),
        }
    }

    /// Returns whether the agent considers its lock held.
    pub(crate) async fn is_held(&mut self) -> bool {
        match self.request(&Command::Status).await {
            Reply::Status { held } => held,
            reply => panic!("unexpected response to a status request: {reply:?}"),
        }
    }

    /// Releases the agent's lock. If that fails, returns the kind of the error.
    pub(crate) async fn release(&mut self) -> Result<(), String> {
        match self.request(&Command::Release).await {
            Reply::Done => Ok(()),
            Reply::Failed { kind, .. } => Err(kind),
            reply => panic!("unexpected response to a release: {reply:?}"),
        }
    }

    /// Sends a signal to its process.
    pub(crate) fn signal(&self, signal: Signal) {
        let id = self.process.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        kill_process(id.expect("the process has not been reaped"), signal).expect("the process is ours");
    }

    async fn request(&mut self, command: &Command) -> Reply {
        self.send(command).await;
        self.reply().await
    }

    async fn send(&mut self, command: &Command) {
        let line = serde_json::to_string(command).expect("a command is JSON") + "\n";
        self.commands.write_all(line.as_bytes()).await.expect("an agent reads its commands");
    }

    async fn reply(&mut self) -> Reply {
        let line = within("an agent's response", TIMEOUT.get(), self.replies.next_line()).await;
        let line = line.expect("an agent writes text").expect("an agent responds before it exits");
        serde_json::from_str(&line)
            .unwrap_or_else(|error| panic!("an agent responded with {line:?}: {error}"))
    }
}

/// Runs this process as an agent, which executes commands until standard input is closed.
pub(crate) fn serve<F: Fixture>(address: &str) -> ExitCode {
    if let Some(code) = exiting::run_if_requested::<F>(address) {
        return code;
    }
    let mut commands = stdio::commands();
    let ttl = env::var(TTL).ok().and_then(|millis| millis.parse().ok()).map(Duration::from_millis);
    let options = steps::options_with_ttl(ttl.expect("the test sets the TTL of its agent"));
    Runtime::new().expect("a runtime").block_on(async {
        let locker = match steps::with_retries(|| F::connect(address, &options)).await {
            Ok(locker) => locker,
            Err(error) => return stdio::respond(&failed(&error)),
        };
        stdio::respond(&Reply::Done);
        let mut held = None;
        while let Some(command) = commands.recv().await {
            stdio::respond(
                &execute(&locker, &mut held, command).await.unwrap_or_else(|error| failed(&error)),
            );
        }
    });
    ExitCode::SUCCESS
}

async fn execute(locker: &AnyLocker, held: &mut Option<LockGuard>, command: Command) -> Result<Reply, Error> {
    Ok(match command {
        Command::Take { key, permits, waits } => {
            let take = async |waits| match permits.map(|count| locker.permits(&key, count)) {
                None if waits => Ok(Some(locker.lock(&key).await?)),
                None => locker.try_lock(&key).await.optional(),
                Some(permits) if waits => Ok(Some(permits.acquire().await?.into_guard())),
                Some(permits) => Ok(permits.try_acquire().await.optional()?.map(Permit::into_guard)),
            };
            *held = match take(waits).await {
                // The failed attempt may keep the key locked until it is cleaned up.
                Err(error) if error.is_transient() => steps::with_retries(|| take(true)).await?,
                result => result?,
            };
            let acquired = |guard: &LockGuard| Reply::Acquired { token: guard.fencing_token().get() };
            held.as_ref().map_or(Reply::Busy, acquired)
        }
        Command::Read { key } => {
            *held = Some(steps::with_retries(|| locker.lock_shared(&key)).await?);
            Reply::Done
        }
        Command::Contend { key, rounds } => {
            let key = Key::new(&key)?;
            let mut sections = Vec::new();
            for _ in 0..rounds {
                let guard = steps::acquire(locker, &key).await;
                let token = guard.fencing_token().get();
                let entered = BootInstant::now().as_nanos();
                time::sleep(Duration::from_millis(1)).await;
                sections.push(CriticalSection { token, entered, left: BootInstant::now().as_nanos() });
                guard.release().await?;
            }
            Reply::Contended { sections }
        }
        Command::Status => Reply::Status { held: held.as_ref().is_some_and(LockGuard::is_held) },
        Command::Release => {
            if let Some(guard) = held.take() {
                guard.release().await?;
            }
            Reply::Done
        }
    })
}

fn failed(error: &Error) -> Reply {
    Reply::Failed { kind: format!("{:?}", error.kind()), message: error.to_string() }
}
