//! A real Redis or a directory, real processes, and a rival who writes down what is alive when it gets the lock.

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
use lock_any::{Address, AnyLocker, LockGuard, Options};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use test_cluster::{Redis, Scaled, eventually, process::is_running, servers::ambient_variables};

/// So long a test waits for what should come at once, on a machine that is busy with something else.
pub(crate) const SOON: Scaled = Scaled::from_secs(30);

/// Waits until `is_so` says yes.
pub(crate) fn until(what: &str, mut is_so: impl FnMut() -> Result<bool>) -> Result<()> {
    eventually(what, SOON.get(), || is_so()?.then_some(()).context("it is not so"))
}

/// A place with a Redis.
pub(crate) struct Scene {
    pub(crate) redis: Redis,
    place: Place,
}

impl Deref for Scene {
    type Target = Place;

    fn deref(&self) -> &Place {
        &self.place
    }
}

impl DerefMut for Scene {
    fn deref_mut(&mut self) -> &mut Place {
        &mut self.place
    }
}

/// A key somewhere, and a directory in which commands write down what they do.
pub(crate) struct Place {
    pub(crate) key: String,
    pub(crate) url: String,
    /// The same for rivals, who may have another way there.
    direct: String,
    pub(crate) dir: TempDir,
}

impl Scene {
    pub(crate) fn new(key: &str) -> Result<Self> {
        let redis = Redis::start()?;
        let place = Place::new(key, redis.url())?;
        Ok(Self { redis, place })
    }

    /// Lets somebody else wait for the lock, over a connection of its own.
    pub(crate) fn rival(&self) -> Result<Rival> {
        // It stands in the queue once Redis has a key for that.
        self.rival_that(|| self.has_queue())
    }

    pub(crate) fn has_queue(&self) -> Result<bool> {
        Ok(!self.redis.command(&["KEYS", "*queue*"])?.texts().is_empty())
    }
}

impl Place {
    pub(crate) fn new(key: &str, url: String) -> Result<Self> {
        let key = format!("{key}/{}", std::process::id());
        Ok(Self { key, direct: url.clone(), url, dir: tempfile::tempdir()? })
    }

    /// Calls lockctl without a terminal and with no signal ignored, whoever runs the tests: a shell that starts them in
    /// the background has some ignored. It is the process itself that is started.
    pub(crate) fn lockctl<W: AsRef<OsStr>>(&self, words: impl IntoIterator<Item = W>) -> Command {
        let mut command = Command::new("setsid");
        command
            .args(["env", "--default-signal", env!("CARGO_BIN_EXE_lockctl")])
            .args(words)
            .env("LOCKCTL_AT", &self.url);
        command.env("DIR", self.dir.path()).env("XDG_CONFIG_HOME", self.dir.path()).stdin(Stdio::null());
        for name in ambient_variables() {
            command.env_remove(name);
        }
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        command
    }

    /// Runs lockctl to its end, which must have this exit code. Returns what it wrote to both outputs.
    pub(crate) fn ends<W: AsRef<OsStr>>(
        &self,
        expected: i32,
        words: impl IntoIterator<Item = W>,
    ) -> Result<(String, String)> {
        let (code, out, said) = run(&mut self.lockctl(words))?;
        ensure!(code == expected, "the exit code is {code}, not {expected}: {out}{said}");
        Ok((out, said))
    }

    /// Runs `script` under the lock with a lease of `ttl`, and waits until it has made the file `ready`.
    pub(crate) fn run(&self, ttl: &str, script: &str) -> Result<Run> {
        self.begin(&["run", "-v", "--ttl", ttl, &self.key, "--", "sh", "-c", script])
    }

    /// Starts lockctl, and waits until its command has made the file `ready`.
    pub(crate) fn begin(&self, words: &[&str]) -> Result<Run> {
        let mut command = self.lockctl(words);
        let child = command.stderr(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let run = Run { child: Some(child), pids: self.dir.path().join("pids") };
        self.wait_for("ready")?;
        Ok(run)
    }

    /// Starts lockctl without waiting for it. Its messages go to the file `log`.
    pub(crate) fn start(&self, log: &str, words: &[&str]) -> Result<Run> {
        let child: Child =
            self.lockctl(words).stderr(fs::File::create(self.dir.path().join(log))?).spawn()?;
        Ok(Run { child: Some(child), pids: self.dir.path().join("pids") })
    }

    /// Waits until the file `log` contains `text`.
    pub(crate) fn wait_for_text(&self, log: &str, text: &str) -> Result<()> {
        eventually(text, SOON.get(), || {
            let said: String = self.read(log);
            ensure!(said.contains(text), "{log} contains only: {said}");
            Ok(())
        })
    }

    /// Returns the lines of JSON that lockctl prints for `words`.
    pub(crate) fn json(&self, words: &[&str]) -> Result<Vec<serde_json::Value>> {
        self.ends(0, words)?.0.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
    }

    pub(crate) fn wait_for(&self, file: &str) -> Result<()> {
        until(&format!("the command to make {file}"), || Ok(self.dir.path().join(file).exists()))
    }

    /// Waits until those who collide are told of `who`: a holder tells the servers its name in the background.
    pub(crate) fn wait_for_name(&self, who: &str) -> Result<()> {
        eventually("the holder's name", SOON.get(), || {
            let (_, said) = self.ends(75, ["run", "-n", &self.key, "true"])?;
            ensure!(said.contains(who), "who collides is told: {said}");
            Ok(())
        })
    }

    pub(crate) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.path().join(file)).unwrap_or_default()
    }

    /// Lets somebody else wait for the lock; `waits` tells when that is so.
    pub(crate) fn rival_that(&self, waits: impl FnMut() -> Result<bool>) -> Result<Rival> {
        let rival = self.contend(true);
        until("the rival to wait", waits)?;
        Ok(rival)
    }

    /// Has somebody else take the lock, and checks that nothing of the command is alive then.
    pub(crate) fn next_has_it(&self) -> Result<()> {
        self.contend(true).wins().map(drop)
    }

    /// Lets somebody else ask for the lock all the time: whoever waits hears of the end of a lease a little later.
    pub(crate) fn eager_rival(&self) -> Rival {
        self.contend(false)
    }

    fn contend(&self, waits: bool) -> Rival {
        let (url, key, pids) = (self.direct.clone(), self.key.clone(), self.dir.path().join("pids"));
        Rival(thread::spawn(move || {
            let runtime = tokio::runtime::Runtime::new()?;
            runtime.block_on(async {
                let locks = Address::new(&url)?.connect(Options::default()).await?;
                let guard = if waits { locks.lock(&key).await? } else { ask(&locks, &key).await? };
                let (at, alive) = (Instant::now(), alive(&key, &pids));
                guard.release().await?;
                locks.close().await;
                Ok(Won { at, alive })
            })
        }))
    }
}

impl Drop for Place {
    /// Kills the processes that the test has left running. A keeper retries its release until the lease expires, and by
    /// then the port of its server can belong to another test.
    fn drop(&mut self) {
        let variable: String = format!("DIR={}", self.dir.path().display());
        for id in processes() {
            let environment: Vec<u8> = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
            if environment.split(|byte| *byte == 0).any(|entry| entry == variable.as_bytes()) {
                // It may have exited in the meantime.
                let _ = send(id, Signal::KILL);
            }
        }
    }
}

async fn ask(locks: &AnyLocker, key: &str) -> lock_any::Result<LockGuard> {
    loop {
        match locks.try_lock(key).await {
            Ok(Some(guard)) => return Ok(guard),
            // A request that timed out must not end the thread, which would look as if the rival had the lock.
            Err(error) if !error.is_transient() => return Err(error),
            _ => {}
        }
        // why: it asks often, and not all the time
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// All that is alive of a command: known by what lockctl put into the environment, or by the ids it wrote down.
fn alive(key: &str, pids: &PathBuf) -> Vec<String> {
    let variable = format!("LOCK_KEY={key}");
    let written: Vec<u32> = written(pids);
    let ids = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = ids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let is_its = |id: &u32| {
        let environment = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
        written.contains(id) || environment.split(|byte| *byte == 0).any(|found| found == variable.as_bytes())
    };
    let described = |id| {
        let line = fs::read_to_string(format!("/proc/{id}/cmdline")).unwrap_or_default();
        format!("{id}: {}", line.replace('\0', " "))
    };
    ids.filter(is_its).filter(|id| is_running(*id) && !is_condemned(*id)).map(described).collect()
}

/// Whether it was killed and only waits for a processor to be gone: none of its own instructions is executed any more.
fn is_condemned(id: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
    let pending = status.lines().filter(|line| line.starts_with("SigPnd:") || line.starts_with("ShdPnd:"));
    let pending = pending.filter_map(|line| u64::from_str_radix(line.split_whitespace().nth(1)?, 16).ok());
    pending.fold(0, |all, mask| all | mask) & (1 << (Signal::KILL.as_raw() - 1)) != 0
}

fn written(pids: &PathBuf) -> Vec<u32> {
    let text = fs::read_to_string(pids).unwrap_or_default();
    text.lines().filter_map(|line| line.trim().parse().ok()).collect()
}

/// Who waits for the lock.
pub(crate) struct Rival(JoinHandle<Result<Won>>);

/// When it got the lock, and what was alive then.
pub(crate) struct Won {
    pub(crate) at: Instant,
    pub(crate) alive: Vec<String>,
}

impl Rival {
    pub(crate) fn has_lock(&self) -> bool {
        self.0.is_finished()
    }

    /// Waits until it has the lock, and checks that nothing of the command was alive then.
    pub(crate) fn wins(self) -> Result<Instant> {
        until("the rival to get the lock", || Ok(self.has_lock()))?;
        let won = self.0.join().expect("it does not panic")?;
        ensure!(won.alive.is_empty(), "the rival had the lock, and these were alive: {:?}", won.alive);
        Ok(won.at)
    }
}

/// A running lockctl.
pub(crate) struct Run {
    child: Option<Child>,
    pids: PathBuf,
}

impl Run {
    pub(crate) fn id(&self) -> u32 {
        self.child.as_ref().expect("it was not waited for").id()
    }

    /// The process that keeps the lock.
    pub(crate) fn keeper(&self) -> Result<u32> {
        let children = children_of(self.id());
        let is_keeper = |id: &&u32| {
            fs::read_to_string(format!("/proc/{id}/cmdline")).unwrap_or_default().contains("__keep")
        };
        children.iter().find(is_keeper).copied().context("there is no keeper")
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        send(self.id(), signal)
    }

    /// Waits for its end, which must have this exit code. Returns what it said.
    pub(crate) fn ends(mut self, expected: i32) -> Result<String> {
        let mut child = self.child.take().context("it was waited for")?;
        until("lockctl to end", || Ok(child.try_wait()?.is_some()))?;
        let Output { status, stderr, .. } = child.wait_with_output()?;
        let said = String::from_utf8_lossy(&stderr).into_owned();
        ensure!(status.code() == Some(expected), "{status}, not the exit code {expected}: {said}");
        Ok(said)
    }
}

impl Drop for Run {
    /// A test that failed leaves nothing behind.
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
            for id in written(&self.pids).into_iter().filter(|id| is_running(*id)) {
                let _ = send(id, Signal::KILL);
            }
        }
    }
}

/// Waits for a process that was started: its exit code.
pub(crate) fn end(mut child: Child) -> Result<Option<i32>> {
    let ended = eventually("lockctl to end", SOON.get(), || child.try_wait()?.context("it runs"));
    if ended.is_err() {
        child.kill()?;
    }
    Ok(ended?.code())
}

pub(crate) fn send(id: u32, signal: Signal) -> Result<()> {
    let id = Pid::from_raw(id.try_into()?).context("no process")?;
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

/// Runs to the end. Returns the exit code, standard output and standard error.
pub(crate) fn run(command: &mut Command) -> Result<(i32, String, String)> {
    let Output { status, stdout, stderr } = command.output()?;
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ok((code.unwrap_or(-1), text(stdout), text(stderr)))
}
