//! Simulates a slow disk by delaying a process's system calls with strace.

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

const TIMEOUT: Duration = Duration::from_secs(10);

/// A process whose `fsync` and `fdatasync` take longer.
#[derive(Debug)]
pub(crate) struct SlowDisk {
    strace: Child,
    pid: u32,
}

impl SlowDisk {
    /// Delays each sync of process `pid`, and of all its threads, by `delay`.
    pub(crate) fn attach(pid: u32, delay: Duration) -> Result<Self> {
        let inject = format!("inject=fsync,fdatasync:delay_enter={}", delay.as_micros());
        let args = format!("-f -q -e trace=fsync,fdatasync -e {inject} -o /dev/null -p {pid}");
        let args = tools::find(&STRACE)?.command_line(&args.split(' ').collect::<Vec<_>>());
        let mut command = spawner::tied_to_lab(&args)?;
        command.stdin(Stdio::null()).stderr(Stdio::null());
        let strace = spawner::spawn(command).context("cannot run strace")?;
        let mut disk = Self { strace, pid };
        eventually("strace to be attached", TIMEOUT, || {
            ensure!(disk.strace.try_wait()?.is_none(), "strace exited; check that ptrace is allowed");
            let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
            let traced = status.lines().any(|line| line.starts_with("TracerPid:") && !line.ends_with("\t0"));
            ensure!(traced, "process {pid} is not being traced");
            Ok(())
        })?;
        Ok(disk)
    }

    /// Waits until a thread whose name starts with `thread` is blocked in a sync, and returns the evidence.
    pub(crate) fn wait_until_stuck(&self, thread: &str) -> Result<String> {
        const CHECKS: u32 = 8;
        let stopped = || -> Result<String> {
            for task in fs::read_dir(format!("/proc/{}/task", self.pid))? {
                let stat = fs::read_to_string(task?.path().join("stat"))?;
                let (id, rest) = stat.split_once(" (").unwrap_or_default();
                let (name, state) = rest.split_once(") ").unwrap_or_default();
                if name.starts_with(thread) && state.starts_with('t') {
                    return Ok(format!("thread {id}, {name}, is blocked in a sync"));
                }
            }
            bail!("no thread {thread:?} of process {} is blocked", self.pid)
        };
        eventually("a sync that is delayed", TIMEOUT, || {
            let first = stopped()?;
            for _ in 0..CHECKS {
                // why: a thread also stops briefly at every system call that strace inspects
                std::thread::sleep(Duration::from_millis(20));
                ensure!(stopped()? == first, "no thread stays blocked");
            }
            Ok(first)
        })
    }

    /// Kills the process while its disk is stalled, so that its unwritten data is lost.
    pub(crate) fn kill_process(mut self) -> Result<()> {
        signal(self.pid, Signal::KILL)?;
        // A traced thread remains a zombie until its tracer exits, which would block any wait for the process.
        self.strace.kill()?;
        self.strace.wait()?;
        Ok(())
    }
}

impl Drop for SlowDisk {
    /// Removes the delay.
    fn drop(&mut self) {
        if !matches!(self.strace.try_wait(), Ok(None)) {
            return;
        }
        // On SIGTERM, strace detaches from the process first. SIGKILL would leave the delay in effect.
        signal(self.strace.id(), Signal::TERM).ok();
        let exited = eventually("strace to exit", TIMEOUT, || {
            ensure!(self.strace.try_wait()?.is_some(), "it is still running");
            Ok(())
        });
        if exited.is_err() {
            self.strace.kill().ok();
            self.strace.wait().ok();
        }
    }
}
