//! A disk that takes its time: system calls of a process that are delayed by strace.

use std::{
    fs,
    process::{Child, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;
use test_cluster::{
    eventually,
    process::signal,
    tools::{self, STRACE},
};

use crate::spawner;

const BOUND: Duration = Duration::from_secs(10);

/// A process whose `fsync` and `fdatasync` take longer.
#[derive(Debug)]
pub(crate) struct SlowDisk {
    strace: Child,
    pid: u32,
}

impl SlowDisk {
    /// Delays each sync of process `pid`, and of all its threads, by `delay`.
    pub(crate) fn begin(pid: u32, delay: Duration) -> Result<Self> {
        let inject = format!("inject=fsync,fdatasync:delay_enter={}", delay.as_micros());
        let words = format!("-f -q -e trace=fsync,fdatasync -e {inject} -o /dev/null -p {pid}");
        let words = tools::find(&STRACE)?.command_line(&words.split(' ').collect::<Vec<_>>());
        let mut command = spawner::bound(&words)?;
        command.stdin(Stdio::null()).stderr(Stdio::null());
        let strace = spawner::spawn(command).context("cannot run strace")?;
        let mut disk = Self { strace, pid };
        eventually("strace to be attached", BOUND, || {
            ensure!(disk.strace.try_wait()?.is_none(), "strace ended: may it trace other processes here?");
            let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
            let traced = status.lines().any(|line| line.starts_with("TracerPid:") && !line.ends_with("\t0"));
            ensure!(traced, "nobody traces process {pid}");
            Ok(())
        })?;
        Ok(disk)
    }

    /// Waits until a thread whose name begins so stands still in a sync, and says which.
    pub(crate) fn wait_until_stuck(&self, thread: &str) -> Result<String> {
        const LOOKS: u32 = 8;
        let stopped = || -> Result<String> {
            for task in fs::read_dir(format!("/proc/{}/task", self.pid))? {
                let stat = fs::read_to_string(task?.path().join("stat"))?;
                let (id, rest) = stat.split_once(" (").unwrap_or_default();
                let (name, state) = rest.split_once(") ").unwrap_or_default();
                if name.starts_with(thread) && state.starts_with('t') {
                    return Ok(format!("thread {id}, {name}, stands still in a sync"));
                }
            }
            bail!("no thread {thread:?} of process {} stands still", self.pid)
        };
        eventually("a sync that is delayed", BOUND, || {
            let first = stopped()?;
            for _ in 0..LOOKS {
                // why: a thread also stands still for an instant at each call that strace looks at
                std::thread::sleep(Duration::from_millis(20));
                ensure!(stopped()? == first, "none stays so");
            }
            Ok(first)
        })
    }

    /// Kills the process while its disk is stuck: what it has not written by now is never written.
    pub(crate) fn kill_the_process(mut self) -> Result<()> {
        signal(self.pid, Signal::KILL)?;
        // What is left of a thread stays until its tracer has gone, so that nobody else could wait for the process.
        self.strace.kill()?;
        self.strace.wait()?;
        Ok(())
    }
}

impl Drop for SlowDisk {
    /// Lets the disk be as it was.
    fn drop(&mut self) {
        if !matches!(self.strace.try_wait(), Ok(None)) {
            return;
        }
        // Asked to end, it lets go of the process first; killed, it would leave the delay in force.
        signal(self.strace.id(), Signal::TERM).ok();
        let ended = eventually("strace to end", BOUND, || {
            ensure!(self.strace.try_wait()?.is_some(), "it runs");
            Ok(())
        });
        if ended.is_err() {
            self.strace.kill().ok();
            self.strace.wait().ok();
        }
    }
}
