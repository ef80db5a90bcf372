//! Signals as something to wait for, and not as something that happens in the middle of a line.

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

use super::procfs::signals_of;

const PASSED_ON: [i32; 6] = [SIGTERM, SIGHUP, SIGINT, SIGQUIT, SIGUSR1, SIGUSR2];

pub(crate) struct Signals(SignalDelivery<UnixStream, WithOrigin>);

impl Signals {
    pub(crate) fn catch() -> io::Result<Self> {
        let own = getpid().as_raw_pid();
        // A program inherits what its parent blocks.
        let blocked = signals_of(own, "SigBlk:");
        if [SIGCHLD, SIGTERM].into_iter().any(|signal| blocked & (1 << (signal - 1)) != 0) {
            let why = "the parent process blocks SIGCHLD or SIGTERM, which lockctl needs to supervise the command; \
                       unblock them before starting lockctl";
            return Err(io::Error::other(why));
        }
        let (read, write) = UnixStream::pair()?;
        // Whoever runs this by nohup(1), or in the background of a script, has some ignored, and the command inherits
        // that. A handler would turn it into the default for the command.
        let ignored = signals_of(own, "SigIgn:");
        let wanted =
            PASSED_ON.into_iter().filter(|signal| ignored & (1 << (signal - 1)) == 0).chain([SIGCHLD]);
        SignalDelivery::with_pipe(read, write, WithOrigin::default(), wanted).map(Self)
    }

    /// Returns those that came since the last call.
    pub(crate) fn pending(&mut self) -> Vec<Origin> {
        self.0.pending().collect()
    }
}

impl AsFd for Signals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.get_read().as_fd()
    }
}

/// Lets signals pass without effect. Some supervisors send SIGTERM to all processes of a service, and the keeper has
/// work to do after that.
pub(crate) fn survive() -> io::Result<()> {
    for signal in PASSED_ON {
        flag::register(signal, Arc::new(AtomicBool::new(false)))?;
    }
    Ok(())
}

/// Starts a process that no ^Z stops half way: then this process would wait for it for ever, and the shell for both.
pub(crate) fn spawn(command: &mut Command) -> io::Result<Child> {
    let stop = SigSet::from(Signal::SIGTSTP);
    stop.thread_block()?;
    let child = command.spawn();
    stop.thread_unblock()?;
    child
}

/// Lets ^Z stop what this process becomes.
pub(crate) fn heed_stop() {
    let _ = SigSet::from(Signal::SIGTSTP).thread_unblock();
}
