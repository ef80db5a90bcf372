//! Runs real lockctl processes against a server or a lock directory. A contender records which of the command's
//! processes are alive when it acquires the lock.

use std::{
    ffi::OsStr,
    fs,
    ops::{Deref, DerefMut},
    os::unix::process::ExitStatusExt,
    path::PathBuf,
    process::{Child, Command, Output, Stdio},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use lock_any::{Address, AnyLocker, LockGuard, OptionalExt, Options};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use test_cluster::{
    Persistence, Redis, Scaled, eventually,
    process::{is_running, wait_while_running},
    servers::ambient_variables,
};

/// How long to wait for something that should happen immediately, allowing for a busy machine.
pub(crate) const TIMEOUT: Scaled = Scaled::from_secs(30);

/// A script that creates the file `ready`, and runs until the file `go` exists.
pub(crate) const UNTIL_GO: &str = r#"touch "$DIR/ready"; until [ -e "$DIR/go" ]; do sleep 0.1; done"#;

/// Waits until `condition` returns `true`.
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    eventually(what, TIMEOUT.get(), || condition()?.then_some(()).context("the condition is false"))
}

/// A [`Fixture`] with its own Redis server.
pub(crate) struct RedisFixture {
    pub(crate) redis: Redis,
    fixture: Fixture,
}

impl Deref for RedisFixture {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.fixture
    }
}

impl DerefMut for RedisFixture {
    fn deref_mut(&mut self) -> &mut Fixture {
        &mut self.fixture
    }
}

/// A key, the URL of a backend, and a directory in which commands record what they do.
pub(crate) struct Fixture {
    pub(crate) key: String,
    pub(crate) url: String,
    /// The URL for contenders, which bypasses any proxy in `url`.
    direct_url: String,
    pub(crate) dir: TempDir,
}

impl RedisFixture {
    pub(crate) fn new(key: &str) -> Result<Self> {
        Self::with_server(key, Redis::start()?)
    }

    /// Like `new`, with a server that is fit for `--at-most-once`.
    pub(crate) fn durable(key: &str) -> Result<Self> {
        Self::with_server(key, Redis::builder().persistence(Persistence::AofAlways).start()?)
    }

    fn with_server(key: &str, redis: Redis) -> Result<Self> {
        let fixture = Fixture::new(key, redis.url())?;
        Ok(Self { redis, fixture })
    }

    /// Starts a contender with its own connection, and waits until it is queued.
    pub(crate) fn contender(&self) -> Result<Contender> {
        // The queue's key only exists while a client is waiting.
        self.waiting_contender(|| self.has_queue())
    }

    pub(crate) fn has_queue(&self) -> Result<bool> {
        Ok(!self.redis.command(&["KEYS", "*queue*"])?.texts().is_empty())
    }
}

impl Fixture {
    pub(crate) fn new(key: &str, url: String) -> Result<Self> {
        // `alive` finds a command's processes by its key, so concurrent tests must not share one.
        let key = format!("{key}/{}", rand::random::<u32>());
        Ok(Self { key, direct_url: url.clone(), url, dir: tempfile::tempdir()? })
    }

    /// Returns a command that runs lockctl without a terminal and with default signal handling, because a shell ignores
    /// some signals if it starts the tests in the background. The wrappers use `exec`, so the child is lockctl itself.
    pub(crate) fn lockctl<A: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = A>) -> Command {
        let mut command = Command::new("setsid");
        command
            .args(["env", "--default-signal", env!("CARGO_BIN_EXE_lockctl")])
            .args(args)
            .env("LOCKCTL_AT", &self.url);
        command.env("DIR", self.dir.path()).env("XDG_CONFIG_HOME", self.dir.path()).stdin(Stdio::null());
        for name in ambient_variables() {
            command.env_remove(name);
        }
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        command
    }

    /// Runs lockctl, checks its exit code, and returns its standard output and standard error.
    pub(crate) fn assert_exit<A: AsRef<OsStr>>(
        &self,
        expected: i32,
        args: impl IntoIterator<Item = A>,
    ) -> Result<(String, String)> {
        let (code, stdout, stderr) = run(&mut self.lockctl(args))?;
        ensure!(code == expected, "the exit code is {code}, not {expected}: {stdout}{stderr}");
        Ok((stdout, stderr))
    }

    /// Runs `script` under the lock with a lease of `ttl`, and waits until it has created the file `ready`.
    pub(crate) fn run(&self, ttl: &str, script: &str) -> Result<Run> {
        self.start_until_ready(&["run", "-v", "--ttl", ttl, &self.key, "--", "sh", "-c", script])
    }

    /// Starts lockctl, and waits until its command has created the file `ready`.
    pub(crate) fn start_until_ready(&self, args: &[&str]) -> Result<Run> {
        let mut command = self.lockctl(args);
        let child = command.stderr(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let run = Run { child: Some(child), pids: self.dir.path().join("pids"), log: None };
        let ready = self.dir.path().join("ready");
        let probe = || ready.exists().then_some(()).context("it does not exist");
        wait_while_running(run.id(), "the command to create ready", TIMEOUT.get(), probe)?;
        Ok(run)
    }

    /// Starts lockctl without waiting for it. Its messages go to the file `log`.
    pub(crate) fn start(&self, log: &str, args: &[&str]) -> Result<Run> {
        let log = self.dir.path().join(log);
        let child = self.lockctl(args).stderr(fs::File::create(&log)?).spawn()?;
        Ok(Run { child: Some(child), pids: self.dir.path().join("pids"), log: Some(log) })
    }

    /// Returns the lines of JSON that lockctl prints for `args`.
    pub(crate) fn json(&self, args: &[&str]) -> Result<Vec<serde_json::Value>> {
        self.assert_exit(0, args)?.0.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
    }

    /// Checks that `ls`, `show` and `runs` report every kind of record without a warning, if the variables in `reader`
    /// give them a read-only user.
    pub(crate) fn assert_queries_work(&self, reader: &[(&str, &str)]) -> Result<()> {
        let mut queries = vec![("ls", 0, "held"), ("show held", 0, "is held"), ("show slots", 0, "slots")];
        let mut holders = Vec::new();
        let mut hold = |args: &str| {
            let args: Vec<&str> = ["hold"].into_iter().chain(args.split(' ')).collect();
            holders.push(self.start(args[1], &args)?);
            holders[holders.len() - 1].wait_for_text("holding")
        };
        ["held", "slots --slots 2", "broken"].into_iter().try_for_each(&mut hold)?;
        if !["kube:", "s3:", "mysql:", "redlock:"].iter().any(|scheme| self.url.starts_with(scheme)) {
            hold("shared --shared")?;
            queries.push(("show shared", 0, "reader"));
        }
        if !self.url.starts_with("redlock:") {
            self.assert_exit(0, ["once", "--every", "1d", "job", "true"])?;
            queries.push(("runs --every 1d job", 0, "exit code 0"));
        }
        let token = self.json(&["show", "--json", "broken"])?[0]["token"].to_string();
        self.assert_exit(0, ["break", "--token", token.trim_matches('"'), "--reason", "it hangs", "broken"])?;
        holders.remove(2).assert_exit(79)?;
        wait_until("the broken key to be free", || Ok(run(&mut self.lockctl(["show", "broken"]))?.0 == 1))?;
        queries.push(("show broken", 1, "it hangs"));
        for (args, expected_code, expected) in queries {
            let (code, stdout, stderr) = run(self.lockctl(args.split(' ')).envs(reader.iter().copied()))?;
            let output = stdout + &stderr;
            ensure!(code == expected_code && output.contains(expected), "{args}: exit code {code}: {output}");
            ensure!(!output.contains("warning"), "{args}: {output}");
        }
        Ok(())
    }

    pub(crate) fn wait_for(&self, file: &str) -> Result<()> {
        wait_until(&format!("the command to create {file}"), || Ok(self.dir.path().join(file).exists()))
    }

    pub(crate) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.path().join(file)).unwrap_or_default()
    }

    /// Starts a contender that waits for the lock, and returns once `is_waiting` is true.
    pub(crate) fn waiting_contender(&self, is_waiting: impl FnMut() -> Result<bool>) -> Result<Contender> {
        let contender = self.contend(true);
        wait_until("the contender to wait", is_waiting)?;
        Ok(contender)
    }

    /// Acquires the lock as another client, and checks that all of the command's processes are dead by then.
    pub(crate) fn assert_next_can_acquire(&self) -> Result<()> {
        self.contend(true).assert_acquires().map(drop)
    }

    /// Starts a contender that polls for the lock. It detects an expired lease slightly sooner than a waiter does.
    pub(crate) fn polling_contender(&self) -> Contender {
        self.contend(false)
    }

    fn contend(&self, waits: bool) -> Contender {
        let url = self.direct_url.clone();
        let key = self.key.clone();
        let pids = self.dir.path().join("pids");
        Contender(thread::spawn(move || {
            let runtime = tokio::runtime::Runtime::new()?;
            runtime.block_on(async {
                let locks = Address::new(&url)?.connect(Options::default()).await?;
                let guard = if waits { locks.lock(&key).await? } else { poll_for_lock(&locks, &key).await? };
                let at = Instant::now();
                let alive = alive(&key, &pids);
                guard.release().await?;
                locks.close().await;
                Ok(Acquisition { at, alive })
            })
        }))
    }
}

impl Drop for Fixture {
    /// Kills the processes that the test has left running. A keeper retries its release until the lease expires, and by
    /// then the port of its server can belong to another test.
    fn drop(&mut self) {
        let variable = format!("DIR={}", self.dir.path().display());
        for id in processes() {
            let environment: Vec<u8> = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
            if environment.split(|byte| *byte == 0).any(|entry| entry == variable.as_bytes()) {
                // It may have exited in the meantime.
                let _ = send_signal(id, Signal::KILL);
            }
        }
    }
}

async fn poll_for_lock(locks: &AnyLocker, key: &str) -> lock_any::Result<LockGuard> {
    loop {
        match locks.try_lock(key).await.optional() {
            Ok(Some(guard)) => return Ok(guard),
            // A timeout must not stop the thread, because that would look as if the contender had the lock.
            Err(error) if !error.is_transient() => return Err(error),
            _ => {}
        }
        // why: poll frequently, but without spinning
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Lists the command's live processes. They are recognized by `LOCK_KEY`, or by the pids that the command recorded.
fn alive(key: &str, pids: &PathBuf) -> Vec<String> {
    let variable = format!("LOCK_KEY={key}");
    let recorded_pids: Vec<u32> = recorded_pids(pids);
    let ids = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = ids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let belongs_to_command = |id: &u32| {
        let environment = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
        recorded_pids.contains(id)
            || environment.split(|byte| *byte == 0).any(|found| found == variable.as_bytes())
    };
    let describe = |id| {
        let line = fs::read_to_string(format!("/proc/{id}/cmdline")).unwrap_or_default();
        format!("{id}: {}", line.replace('\0', " "))
    };
    ids.filter(belongs_to_command)
        .filter(|id| is_running(*id) && !has_pending_sigkill(*id))
        .map(describe)
        .collect()
}

/// Returns whether a process was killed and only needs CPU time to exit. It can no longer run any of its own code.
fn has_pending_sigkill(id: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
    let pending = status.lines().filter(|line| line.starts_with("SigPnd:") || line.starts_with("ShdPnd:"));
    let pending = pending.filter_map(|line| u64::from_str_radix(line.split_whitespace().nth(1)?, 16).ok());
    pending.fold(0, |all, mask| all | mask) & (1 << (Signal::KILL.as_raw() - 1)) != 0
}

fn recorded_pids(pids: &PathBuf) -> Vec<u32> {
    let text = fs::read_to_string(pids).unwrap_or_default();
    text.lines().filter_map(|line| line.trim().parse().ok()).collect()
}

/// Another client that is trying to acquire the lock.
pub(crate) struct Contender(JoinHandle<Result<Acquisition>>);

/// When a contender acquired the lock, and which of the command's processes were alive then.
pub(crate) struct Acquisition {
    pub(crate) at: Instant,
    pub(crate) alive: Vec<String>,
}

impl Contender {
    pub(crate) fn has_lock(&self) -> bool {
        self.0.is_finished()
    }

    /// Waits until the contender has the lock, and checks that all of the command's processes were dead by then.
    pub(crate) fn assert_acquires(self) -> Result<Instant> {
        wait_until("the contender to get the lock", || Ok(self.has_lock()))?;
        let acquisition = self.0.join().expect("the contender panicked")?;
        ensure!(
            acquisition.alive.is_empty(),
            "the contender acquired the lock while these were alive: {:?}",
            acquisition.alive
        );
        Ok(acquisition.at)
    }
}

/// A running lockctl.
pub(crate) struct Run {
    child: Option<Child>,
    pids: PathBuf,
    /// The file with its messages, unless they go to a pipe.
    log: Option<PathBuf>,
}

impl Run {
    pub(crate) fn id(&self) -> u32 {
        self.child.as_ref().expect("lockctl was already reaped").id()
    }

    /// Returns the pid of the keeper process.
    pub(crate) fn keeper(&self) -> Result<u32> {
        let children = children_of(self.id());
        let is_keeper = |id: &&u32| {
            fs::read_to_string(format!("/proc/{id}/cmdline")).unwrap_or_default().contains("__keep")
        };
        children.iter().find(is_keeper).copied().context("there is no keeper")
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        send_signal(self.id(), signal)
    }

    /// Waits until lockctl has written `text` to its log.
    pub(crate) fn wait_for_text(&self, text: &str) -> Result<()> {
        let log = self.log.as_ref().context("lockctl was started without a log")?;
        wait_while_running(self.id(), &format!("lockctl to print {text:?}"), TIMEOUT.get(), || {
            let stderr: String = fs::read_to_string(log)?;
            ensure!(stderr.contains(text), "it has only printed: {stderr}");
            Ok(())
        })
    }

    /// Waits for lockctl to exit, checks its exit code, and returns its standard error.
    pub(crate) fn assert_exit(mut self, expected: i32) -> Result<String> {
        let mut child = self.child.take().context("lockctl was already reaped")?;
        wait_until("lockctl to exit", || Ok(child.try_wait()?.is_some()))?;
        let Output { status, stderr, .. } = child.wait_with_output()?;
        let stderr = checked_messages(&stderr)?;
        ensure!(status.code() == Some(expected), "{status}, not the exit code {expected}: {stderr}");
        Ok(stderr)
    }
}

impl Drop for Run {
    /// Kills the processes that a failed test would otherwise leave behind.
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
            for id in recorded_pids(&self.pids).into_iter().filter(|id| is_running(*id)) {
                let _ = send_signal(id, Signal::KILL);
            }
        }
    }
}

/// Waits for `child` to exit, and returns its exit code.
pub(crate) fn wait_for_exit(mut child: Child) -> Result<Option<i32>> {
    let status =
        eventually("lockctl to exit", TIMEOUT.get(), || child.try_wait()?.context("it is still running"));
    if status.is_err() {
        child.kill()?;
    }
    Ok(status?.code())
}

pub(crate) fn send_signal(id: u32, signal: Signal) -> Result<()> {
    let id = Pid::from_raw(id.try_into()?).context("invalid pid")?;
    Ok(kill_process(id, signal)?)
}

fn processes() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

pub(crate) fn children_of(parent: u32) -> Vec<u32> {
    let is_child = |id: &u32| {
        let line = fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
        line.rsplit_once(") ").and_then(|(_, rest)| rest.split(' ').nth(1)?.parse().ok()) == Some(parent)
    };
    processes().filter(is_child).collect()
}

/// Runs `command` to completion. Returns the exit code, standard output and standard error.
pub(crate) fn run(command: &mut Command) -> Result<(i32, String, String)> {
    let Output { status, stdout, stderr } = command.output()?;
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok((code.unwrap_or(-1), String::from_utf8_lossy(&stdout).into_owned(), checked_messages(&stderr)?))
}

/// Decodes standard error, and checks that it doesn't advise a shell user to call Rust code.
fn checked_messages(stderr: &[u8]) -> Result<String> {
    let text = String::from_utf8_lossy(stderr).into_owned();
    let is_path = |around: &[u8]| matches!(around, [b'a'..=b'z', b':', b':', b'A'..=b'Z' | b'a'..=b'z']);
    ensure!(!stderr.windows(4).any(is_path) && !text.contains("`with_"), "this mentions Rust code: {text}");
    Ok(text)
}
