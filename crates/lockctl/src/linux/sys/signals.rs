//! Delivers signals as events that can be polled, so that they don't interrupt other code.

use std::{
    io,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::net::UnixStream,
    },
    process::{Child, Command},
    sync::{Arc, atomic::AtomicBool},
};

use nix::sys::signal::{SigSet, Signal};
use rustix::process::getpid;
use signal_hook::{
    consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2},
    flag,
    iterator::{backend::SignalDelivery, exfiltrator::WithOrigin},
    low_level::siginfo::Origin,
};

use super::procfs::signal_mask;

const FORWARDED: [i32; 6] = [SIGTERM, SIGHUP, SIGINT, SIGQUIT, SIGUSR1, SIGUSR2];

pub(crate) struct Signals(SignalDelivery<UnixStream, WithOrigin>);

impl Signals {
    pub(crate) fn catch() -> io::Result<Self> {
        let own_pid = getpid().as_raw_pid();
        // A process inherits its parent's signal mask.
        let blocked = signal_mask(own_pid, "SigBlk:");
        if [SIGCHLD, SIGTERM].into_iter().any(|signal| blocked & (1 << (signal - 1)) != 0) {
            let message = "the parent process blocks SIGCHLD or SIGTERM, which lockctl needs to supervise the command; \
                       unblock them before starting lockctl";
            return Err(io::Error::other(message));
        }
        let (read, write) = UnixStream::pair()?;
        // Under nohup(1), or in the background of a script, some signals are ignored, and the command should inherit
        // that. Installing a handler would reset them to their default action in the command.
        let ignored = signal_mask(own_pid, "SigIgn:");
        let wanted =
            FORWARDED.into_iter().filter(|signal| ignored & (1 << (signal - 1)) == 0).chain([SIGCHLD]);
        SignalDelivery::with_pipe(read, write, WithOrigin::default(), wanted).map(Self)
    }

    /// Returns the signals that have arrived since the last call.
    pub(crate) fn pending(&mut self) -> Vec<Origin> {
        self.0.pending().collect()
    }
}

impl AsFd for Signals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.get_read().as_fd()
    }
}

/// Ignores the signals that the guard forwards. Some service managers send SIGTERM to all processes of a service, and
/// the keeper still has work to do after that.
pub(crate) fn ignore_forwarded() -> io::Result<()> {
    for signal in FORWARDED {
        flag::register(signal, Arc::new(AtomicBool::new(false)))?;
    }
    Ok(())
}

/// Spawns a process with SIGTSTP blocked. If Ctrl-Z stopped the child halfway through the spawn, this process would
/// wait for it forever, and the shell would wait for both.
pub(crate) fn spawn(command: &mut Command) -> io::Result<Child> {
    let stop = SigSet::from(Signal::SIGTSTP);
    stop.thread_block()?;
    let child = command.spawn();
    stop.thread_unblock()?;
    child
}

/// Lets Ctrl-Z stop the program that this process is about to execute.
pub(crate) fn unblock_sigtstp() {
    let _ = SigSet::from(Signal::SIGTSTP).thread_unblock();
}
