//! A recipe that runs as a process.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::Instant,
};

use anyhow::{Context, Result, bail};
use rustix::process::Signal;
use test_cluster::{Redis, Scaled, eventually, process, timing::TIMED_OUT};

const TTL: Scaled = Scaled::from_secs(3);
const TIMEOUT: Scaled = Scaled::from_secs(30);

pub(crate) struct Recipe {
    child: Child,
    output: Receiver<String>,
}

impl Recipe {
    pub(crate) fn start(redis: &Redis, name: &str, args: &[&str]) -> Result<Self> {
        let ttl = TTL.get().as_millis().to_string();
        let mut child = Command::new(env!("CARGO_BIN_EXE_recipe"))
            .args(args)
            .envs([("RECIPE", name), ("RECIPE_URL", &redis.url()), ("RECIPE_TTL_MS", &ttl)])
            .env("RUST_BACKTRACE", "0")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let (sender, output) = mpsc::channel();
        let lines = BufReader::new(child.stdout.take().context("stdout is piped")?).lines();
        thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Ok(Self { child, output })
    }

    /// Waits for a line that starts with `text`, and returns it. Skips other lines.
    pub(crate) fn expect(&self, text: &str) -> Result<String> {
        let deadline = Instant::now() + TIMEOUT.get();
        loop {
            match self.output.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) if line.starts_with(text) => return Ok(line),
                Ok(_) => {}
                Err(RecvTimeoutError::Timeout) => bail!("{TIMED_OUT} the recipe didn't print {text:?}"),
                Err(RecvTimeoutError::Disconnected) => bail!("the recipe exited before it printed {text:?}"),
            }
        }
    }

    pub(crate) fn send(&self, line: &str) -> Result<()> {
        Ok(writeln!(self.child.stdin.as_ref().context("stdin is piped")?, "{line}")?)
    }

    /// Waits until the work `name` has started, and lets it succeed.
    pub(crate) fn finish(&self, name: &str) -> Result<()> {
        self.expect(&format!("started {name}"))?;
        self.send("ok")?;
        self.expect(&format!("finished {name}")).map(drop)
    }

    pub(crate) fn terminate(&self) -> Result<()> {
        process::signal(self.child.id(), Signal::TERM)
    }

    /// Waits for the process to exit, and returns whether it has succeeded.
    pub(crate) fn succeeds(mut self) -> Result<bool> {
        let status =
            eventually("the recipe to exit", TIMEOUT.get(), || self.child.try_wait()?.context("running"))?;
        Ok(status.success())
    }
}

impl Drop for Recipe {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
