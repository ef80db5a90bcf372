//! A client in a process of its own: the test program, run again, which obeys commands, one JSON value a line.

pub(crate) mod exiting;
pub mod stdio;

use std::{env, process::ExitCode, process::Stdio, time::Duration};

use lock_core::{AnyLocker, Error, FencingToken, Key, LockGuard, Permit, backend::BootInstant};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use test_cluster::Scaled;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command as Program},
    runtime::Runtime,
    time,
};

use crate::{
    AnyFixture, Fixture,
    steps::{self, within},
};

/// The environment variable that makes the test program an agent, with what it connects to.
pub(crate) const ADDRESS: &str = "LOCK_CONFORMANCE_AGENT";

const TTL: &str = "LOCK_CONFORMANCE_AGENT_TTL_MS";

/// No answer takes longer; a contest of processes takes the longest.
const BOUND: Scaled = Scaled::from_secs(45);

/// What an agent is told to do.
#[derive(Debug, Deserialize, Serialize)]
enum Command {
    /// Try or wait for a key, or for one of so many permits, and keep it.
    Take { key: String, permits: Option<usize>, waits: bool },
    /// Wait for a shared lock on the key, and keep it.
    Read { key: String },
    /// Acquire the key, stay a moment, and give it back, `rounds` times.
    Contend { key: String, rounds: usize },
    /// Tell whether the lock is held.
    Status,
    /// Give the lock back.
    Release,
}

/// What an agent answers. The first answer, to no command, says that it is connected.
#[derive(Debug, Deserialize, Serialize)]
enum Reply {
    Done,
    Acquired { token: u64 },
    Busy,
    Contended { stays: Vec<Stay> },
    Status { held: bool },
    Failed { kind: String, message: String },
}

/// One stay in a critical section, in nanoseconds of the boot clock, which all processes share.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Stay {
    pub(crate) token: u64,
    pub(crate) entered: u64,
    pub(crate) left: u64,
}

/// An agent, seen from the test. Dropped, it is killed; and it ends by itself once the test process is gone.
pub(crate) struct Agent {
    process: Child,
    commands: ChildStdin,
    replies: Lines<BufReader<ChildStdout>>,
}

impl Agent {
    /// Starts an agent whose client has leases of `ttl`.
    pub(crate) async fn start(fx: &AnyFixture, ttl: Duration) -> Self {
        let address = fx.address().expect("a fixture without an address is given no property with processes");
        let mut process = Program::new(env::current_exe().expect("the path of the test program"))
            .env(ADDRESS, address)
            .env(TTL, ttl.as_millis().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("the test program can be run again");
        let commands = process.stdin.take().expect("it is piped");
        let replies = BufReader::new(process.stdout.take().expect("it is piped")).lines();
        let mut agent = Self { process, commands, replies };
        let reply = agent.reply().await;
        assert!(matches!(reply, Reply::Done), "an agent must connect; it answered {reply:?}");
        agent
    }

    async fn acquire(&mut self, key: &Key, permits: Option<usize>) -> FencingToken {
        match self.ask(&Command::Take { key: key.as_str().to_owned(), permits, waits: false }).await {
            Reply::Acquired { token } => FencingToken::new(token),
            reply => panic!("{key:?} must be free to an agent, which answered {reply:?}"),
        }
    }

    /// Acquires `key`, which must be free.
    pub(crate) async fn take(&mut self, key: &Key) -> FencingToken {
        self.acquire(key, None).await
    }

    /// Acquires a shared lock on `key`.
    pub(crate) async fn read(&mut self, key: &Key) {
        let reply: Reply = self.ask(&Command::Read { key: key.as_str().to_owned() }).await;
        assert!(matches!(reply, Reply::Done), "an agent must get a shared lock on {key:?}: {reply:?}");
    }

    /// Takes one of the permits `name`, of which one must be free.
    pub(crate) async fn take_permit(&mut self, name: &Key, count: usize) -> FencingToken {
        self.acquire(name, Some(count)).await
    }

    /// Begins to wait for one of the permits `name`, and does not wait for the answer.
    pub(crate) async fn begin_to_wait_for_permit(&mut self, name: &Key, count: usize) {
        self.send(&Command::Take { key: name.as_str().to_owned(), permits: Some(count), waits: true }).await;
    }

    /// Begins to wait for `key`, and does not wait for the answer.
    pub(crate) async fn begin_to_wait(&mut self, key: &Key) {
        self.send(&Command::Take { key: key.as_str().to_owned(), permits: None, waits: true }).await;
    }

    /// Enters a critical section under `key` again and again; returns when it was in.
    pub(crate) async fn contend(&mut self, key: &Key, rounds: usize) -> Vec<Stay> {
        match self.ask(&Command::Contend { key: key.as_str().to_owned(), rounds }).await {
            Reply::Contended { stays } => stays,
            reply => panic!("an agent contending for {key:?} answered {reply:?}"),
        }
    }

    /// Whether the agent believes that it holds its lock.
    pub(crate) async fn is_held(&mut self) -> bool {
        match self.ask(&Command::Status).await {
            Reply::Status { held } => held,
            reply => panic!("an agent asked for its belief answered {reply:?}"),
        }
    }

    /// Gives its lock back; the error's kind if that fails.
    pub(crate) async fn release(&mut self) -> Result<(), String> {
        match self.ask(&Command::Release).await {
            Reply::Done => Ok(()),
            Reply::Failed { kind, .. } => Err(kind),
            reply => panic!("an agent asked to release answered {reply:?}"),
        }
    }

    /// Sends a signal to its process.
    pub(crate) fn signal(&self, signal: Signal) {
        let id = self.process.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        kill_process(id.expect("it was not waited for"), signal).expect("the process is ours");
    }

    async fn ask(&mut self, command: &Command) -> Reply {
        self.send(command).await;
        self.reply().await
    }

    async fn send(&mut self, command: &Command) {
        let line = serde_json::to_string(command).expect("a command is JSON") + "\n";
        self.commands.write_all(line.as_bytes()).await.expect("an agent reads its commands");
    }

    async fn reply(&mut self) -> Reply {
        let line = within("an agent's answer", BOUND.get(), self.replies.next_line()).await;
        let line = line.expect("an agent writes text").expect("an agent answers before it ends");
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("an agent answered {line:?}: {error}"))
    }
}

/// Is an agent: obeys the commands on standard input until it ends.
pub(crate) fn serve<F: Fixture>(address: &str) -> ExitCode {
    if let Some(code) = exiting::run_if_requested::<F>(address) {
        return code;
    }
    let mut commands = stdio::commands();
    let ttl = env::var(TTL).ok().and_then(|millis| millis.parse().ok()).map(Duration::from_millis);
    let options = steps::options_with_ttl(ttl.expect("the test sets the TTL of its agent"));
    Runtime::new().expect("a runtime").block_on(async {
        let locker = match steps::repeated(|| F::connect(address, &options)).await {
            Ok(locker) => locker,
            Err(error) => return stdio::respond(&failed(&error)),
        };
        stdio::respond(&Reply::Done);
        let mut held = None;
        while let Some(command) = commands.recv().await {
            stdio::respond(&answer(&locker, &mut held, command).await.unwrap_or_else(|error| failed(&error)));
        }
    });
    ExitCode::SUCCESS
}

async fn answer(locker: &AnyLocker, held: &mut Option<LockGuard>, command: Command) -> Result<Reply, Error> {
    Ok(match command {
        Command::Take { key, permits, waits } => {
            let take = async |waits| match permits.map(|count| locker.permits(&key, count)) {
                None if waits => Ok(Some(locker.lock(&key).await?)),
                None => locker.try_lock(&key).await,
                Some(permits) if waits => Ok(Some(permits.acquire().await?.into_guard())),
                Some(permits) => Ok(permits.try_acquire().await?.map(Permit::into_guard)),
            };
            *held = match take(waits).await {
                // What the failed try left may have the key for a moment.
                Err(error) if error.is_transient() => steps::repeated(|| take(true)).await?,
                taken => taken?,
            };
            let acquired = |guard: &LockGuard| Reply::Acquired { token: guard.fencing_token().get() };
            held.as_ref().map_or(Reply::Busy, acquired)
        }
        Command::Read { key } => {
            *held = Some(steps::repeated(|| locker.lock_shared(&key)).await?);
            Reply::Done
        }
        Command::Contend { key, rounds } => {
            let key = Key::new(&key)?;
            let mut stays = Vec::new();
            for _ in 0..rounds {
                let guard = steps::acquire(locker, &key).await;
                let (token, entered) = (guard.fencing_token().get(), BootInstant::now().as_nanos());
                time::sleep(Duration::from_millis(1)).await;
                stays.push(Stay { token, entered, left: BootInstant::now().as_nanos() });
                guard.release().await?;
            }
            Reply::Contended { stays }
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
