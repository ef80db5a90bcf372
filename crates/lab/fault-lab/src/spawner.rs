//! Starts processes that must not outlive the lab.
//!
//! Linux sends the parent-death signal when the thread that started a process exits. All processes are therefore
//! started by one thread that lives as long as the lab.

use std::{
    ffi::OsString,
    io,
    os::unix::process::CommandExt,
    process::{Child, Command},
    sync::{
        OnceLock,
        mpsc::{Sender, channel},
    },
    thread,
};

use anyhow::{Context, Result, bail};
use rustix::process::{Signal, set_parent_process_death_signal};

type SpawnRequest = (Command, Sender<io::Result<Child>>);

static SPAWNER: OnceLock<Sender<SpawnRequest>> = OnceLock::new();

/// Starts a process from the long-lived thread.
pub(crate) fn spawn(command: Command) -> Result<Child> {
    let requests = SPAWNER.get_or_init(|| {
        let (sender, requests) = channel::<SpawnRequest>();
        thread::spawn(move || {
            for (mut command, reply) in requests {
                // The caller is waiting for this result.
                reply.send(command.spawn()).ok();
            }
        });
        sender
    });
    let (sender, spawned) = channel();
    requests.send((command, sender)).ok().context("the thread that starts processes has exited")?;
    Ok(spawned.recv().context("the thread that starts processes has exited")??)
}

/// Returns a command that runs an external program, and terminates it when the lab exits.
pub(crate) fn tied_to_lab(args: &[OsString]) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("bound").args(args);
    Ok(command)
}

/// Replaces this process with the program in `args`, which receives SIGTERM when the lab exits.
pub(crate) fn exec_tied_to_lab(args: &[OsString]) -> Result<bool> {
    let [program, arguments @ ..] = args else { bail!("there is nothing to run") };
    set_parent_process_death_signal(Some(Signal::TERM))?;
    Err(Command::new(program).args(arguments).exec()).context("cannot run a program")
}
