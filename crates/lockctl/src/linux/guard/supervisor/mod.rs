//! Supervises the command: forwards signals to it, and kills it before another client can acquire the lock.

mod deadlines;
mod shutdown;

use std::{ffi::OsString, fs::File, io, os::unix::process::CommandExt, path::PathBuf, time::Duration};

use rustix::process::{Pid, Signal, WaitOptions, getpid, set_child_subreaper, wait};

use self::{
    deadlines::{DeadlineInputs, Deadlines},
    shutdown::ShutdownSignal,
};
use super::{
    events::{KEEPER_KILLED, Link, LinkEvent, NOT_RENEWED},
    exec,
};
use crate::linux::{
    cli::Leftovers,
    ipc::{FromKeeper, ToKeeper},
    output::exit::Logger,
    sys::{
        clock::Instant,
        process_tree::{self, KILL_TIMEOUT, ProcessTree},
        procfs::Process,
        signals,
    },
};

/// How often to scan for new processes while the command is being killed.
const RESCAN_INTERVAL: Duration = Duration::from_millis(5);

/// The command to run, and how to shut it down.
#[derive(Debug)]
pub(crate) struct CommandSpec {
    pub(crate) file: PathBuf,
    pub(crate) args: Vec<OsString>,
    pub(crate) variables: Vec<(String, String)>,
    pub(crate) leftovers: Leftovers,
    pub(crate) grace: Option<Duration>,
}

/// What happened to the command and its descendants.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// The exit code as a shell would report it, or `None` if the command could not be killed.
    pub(crate) code: Option<u8>,
    /// Why the lock was lost, or nearly lost, while the command was running.
    pub(crate) lost: Option<String>,
    /// Processes that are still running and cannot be killed.
    pub(crate) unkillable: Vec<Process>,
    /// Whether the command could not be executed, in which case `code` is not its own.
    pub(crate) failed_to_start: bool,
    /// Set if lockctl interrupted background processes. This is the exit code, unless the command itself failed.
    pub(crate) interrupted_code: Option<u8>,
    /// The signals that lockctl received.
    pub(crate) signals: Vec<i32>,
}

impl Outcome {
    /// Returns whether no process was interrupted or turned out to be unkillable.
    pub(crate) fn is_complete(&self) -> bool {
        self.unkillable.is_empty() && self.interrupted_code.is_none()
    }
}

/// How far the command has come in starting. Its process stops itself before `exec`, until the keeper is sent its pid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Startup {
    /// The process has not stopped itself yet.
    Spawned,
    /// The process is waiting to be resumed.
    Ready,
    /// The keeper was sent the pid, and the command may be running.
    Resumed,
}

pub(crate) struct Supervisor<'a> {
    link: &'a mut Link,
    logger: Logger,
    spec: CommandSpec,
    tree: ProcessTree,
    /// The descendants that this process had before it started the command. They are sent to the keeper.
    inherited: Vec<Process>,
    command: Process,
    leads_group: bool,
    startup: Startup,
    /// Whether the command was sent SIGTERM because the lock is lost or about to expire.
    has_sent_sigterm: bool,
    shutdown: Option<ShutdownSignal>,
    /// The background processes that were sent SIGTERM.
    terminated: Vec<Process>,
    /// Whether the message about waiting for background processes has been handled.
    has_reported_wait: bool,
    /// Whether another client may already hold the lock.
    is_lost: bool,
    /// When the command is killed, if the lock was broken and the key stays locked for now.
    grace_deadline: Option<Instant>,
    first_sigkill_at: Option<Instant>,
    /// When the command's main process was reaped.
    exited_at: Option<Instant>,
    outcome: Outcome,
}

impl<'a> Supervisor<'a> {
    pub(crate) fn start(link: &'a mut Link, logger: Logger, spec: CommandSpec) -> io::Result<Self> {
        // Orphans become children of this process, so that all of them can be found.
        set_child_subreaper(Some(getpid()))?;
        let guard = Process::current()?;
        let inherited = process_tree::inherited_children(guard);
        let mut command = exec::command(&spec.file, &spec.args);
        // The slot of an outer lockctl doesn't apply to this lock.
        command.env_remove("LOCK_SLOT");
        command.envs(spec.variables.iter().map(|(name, value)| (name, value)));
        // On a terminal, the command stays in our process group, so that Ctrl-C, Ctrl-Z and `fg` work as usual.
        let leads_group = File::open("/dev/tty").is_err();
        if leads_group {
            command.process_group(0);
        }
        let id = Pid::from_child(&signals::spawn(&mut command)?);
        let command =
            Process::of(id).ok_or_else(|| io::Error::other("cannot find the command's process in /proc"))?;
        let mut tree = ProcessTree::new(None);
        tree.adopt(guard, inherited.iter().copied());
        tree.command = Some((command, leads_group));
        Ok(Self {
            link,
            logger,
            spec,
            tree,
            inherited,
            command,
            leads_group,
            startup: Startup::Spawned,
            has_sent_sigterm: false,
            shutdown: None,
            terminated: Vec::new(),
            has_reported_wait: false,
            is_lost: false,
            grace_deadline: None,
            first_sigkill_at: None,
            exited_at: None,
            outcome: Outcome::default(),
        })
    }

    /// Returns when all of the command's processes have exited, or only unkillable ones remain.
    pub(crate) fn run(mut self) -> io::Result<Outcome> {
        loop {
            self.reap();
            // This process may have been stopped for a long time, so handle the events that it missed before checking
            // the deadlines. Events that arrive after this clock reading are handled before the next one.
            let now = Instant::now();
            loop {
                match self.link.next(now)? {
                    LinkEvent::Timeout => break,
                    event => self.on_event(event),
                }
            }
            let Some(next) = self.enforce_deadlines(now) else { return Ok(self.outcome) };
            self.resume_command();
            let event = self.link.next(next)?;
            self.on_event(event);
        }
    }

    fn on_event(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Signal { number, from_keyboard } => self.forward_signal(number, from_keyboard),
            LinkEvent::Message(FromKeeper::Lost { message, locked_until: Some(until) }) => {
                self.grace_deadline =
                    Some(deadlines::grace_deadline(&self.link.lease, self.spec.grace, until, Instant::now()));
                self.outcome.lost = Some(message);
            }
            LinkEvent::Message(FromKeeper::Lost { message, locked_until: None }) => {
                self.is_lost = true;
                self.outcome.lost.get_or_insert(message);
            }
            LinkEvent::Message(FromKeeper::Failed { message, .. }) => {
                self.outcome.lost.get_or_insert(message);
            }
            LinkEvent::KeeperExited => {
                self.outcome.lost.get_or_insert(KEEPER_KILLED.to_owned());
            }
            LinkEvent::Child => self.reap(),
            LinkEvent::Message(_) | LinkEvent::Timeout => {}
        }
    }

    /// Sends the signals that are due. Returns when to check again, or `None` if supervision is finished.
    fn enforce_deadlines(&mut self, now: Instant) -> Option<Instant> {
        let inputs = DeadlineInputs {
            lease: self.link.lease,
            grace: self.spec.grace,
            grace_deadline: self.grace_deadline,
            is_lost: self.is_lost,
            has_keeper_exited: self.link.is_closed(),
            has_command_started: self.startup == Startup::Resumed,
        };
        let Deadlines { sigterm_at, sigkill_at } = inputs.deadlines(now);
        let mut next = if self.has_sent_sigterm { sigkill_at } else { sigkill_at.min(sigterm_at) };
        if let Some(exited_at) = self.exited_at {
            let survivors = self.tree.scan();
            let is_lost_or_broken = self.is_lost || self.grace_deadline.is_some();
            if survivors.are_all_gone() || !is_lost_or_broken && self.spec.leftovers == Leftovers::Leave {
                return None;
            }
            if survivors.alive.is_empty() {
                return Some(now.after(RESCAN_INTERVAL));
            }
            let Some(later) = self.handle_leftovers(&survivors, exited_at, now) else {
                return self.kill(now);
            };
            next = next.min(later);
        }
        if now >= sigkill_at {
            self.outcome.lost.get_or_insert_with(|| NOT_RENEWED.to_owned());
            return self.kill(now);
        }
        if now >= sigterm_at && !self.has_sent_sigterm {
            self.terminate(sigkill_at.since(now));
            next = sigkill_at;
        }
        Some(next)
    }

    /// Sends SIGTERM to all of the command's processes, because the lock was broken or is about to expire.
    fn terminate(&mut self, grace: Duration) {
        self.has_sent_sigterm = true;
        let seconds_left = grace.as_secs_f64();
        let state = if self.grace_deadline.is_some() { "was lost" } else { "is about to expire" };
        let message = self.outcome.lost.get_or_insert_with(|| NOT_RENEWED.to_owned());
        self.logger.print(format_args!(
            "the lock {state}: {message}; sending SIGTERM to the command ({seconds_left:.1}s left)"
        ));
        self.tree.scan().terminate();
    }

    /// Kills all of the command's processes. Returns when to check again, or `None` after [`KILL_TIMEOUT`].
    fn kill(&mut self, now: Instant) -> Option<Instant> {
        let since = *self.first_sigkill_at.get_or_insert(now);
        let survivors = self.tree.kill();
        if now.since(since) > KILL_TIMEOUT {
            self.outcome.unkillable = survivors.alive;
            return None;
        }
        Some(now.after(RESCAN_INTERVAL))
    }

    /// Lets the command start once it is ready, unless it is already being killed because of the lock's state.
    fn resume_command(&mut self) {
        if self.startup != Startup::Ready || self.first_sigkill_at.is_some() {
            return;
        }
        self.startup = Startup::Resumed;
        let inherited = std::mem::take(&mut self.inherited);
        self.link.send(ToKeeper::Started { command: self.command, leads_group: self.leads_group, inherited });
        let _ = self.command.signal(Signal::CONT);
    }

    /// Reaps exited children, including adopted ones, and detects when the command is ready to run.
    fn reap(&mut self) {
        while let Ok(Some((id, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            if id.as_raw_pid() != self.command.id || self.exited_at.is_some() {
                continue;
            }
            if status.stopped() {
                if exec::has_failed(self.command) {
                    self.outcome.failed_to_start = true;
                    let _ = self.command.signal(Signal::CONT);
                }
                // A running command can stop too, for example after Ctrl-Z.
                if self.startup == Startup::Spawned {
                    self.startup = Startup::Ready;
                }
                continue;
            }
            let signal = status.terminating_signal().map(|signal| 128 + signal);
            let code = status.exit_status().or(signal).and_then(|code| u8::try_from(code).ok());
            self.outcome.code = Some(code.unwrap_or(u8::MAX));
            self.exited_at = Some(Instant::now());
            self.outcome.failed_to_start |= self.startup != Startup::Resumed;
            self.tree.command = None;
            self.link.send(ToKeeper::Reaped);
        }
    }
}
