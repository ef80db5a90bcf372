//! The command, while the lock is held: signals go to it, and it ends before the lock can be another's.

mod shutdown;

use std::{ffi::OsString, fs::File, io, os::unix::process::CommandExt, path::PathBuf, time::Duration};

use rustix::process::{Pid, Signal, WaitOptions, getpid, set_child_subreaper, wait};

use shutdown::Ending;

use super::{
    events::{KEEPER_KILLED, Link, LinkEvent},
    exec,
};
use crate::linux::{
    cli::Leftovers,
    ipc::{FromKeeper, ToKeeper},
    output::exit::Voice,
    sys::{
        clock::{Instant, Lease},
        process_tree::{self, STUBBORN, Traces},
        procfs::Process,
        signals,
    },
};

/// While processes are being killed, new ones are looked for so often.
const AGAIN: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) file: PathBuf,
    pub(crate) words: Vec<OsString>,
    pub(crate) variables: Vec<(String, String)>,
    pub(crate) leftovers: Leftovers,
    pub(crate) grace: Option<Duration>,
}

#[derive(Debug, Default)]
pub(crate) struct Ended {
    /// As a shell has it; nothing if the command could not be killed.
    pub(crate) code: Option<u8>,
    /// Why the lock was lost, or nearly, before the command had ended.
    pub(crate) lost: Option<String>,
    /// Processes that live on and cannot be killed.
    pub(crate) stubborn: Vec<Process>,
    /// Whether the system could not run the command, so that the code is not the command's own.
    pub(crate) never_began: bool,
    /// The exit code for work that lockctl ended before it was done, unless the command has one of its own.
    pub(crate) cut_off: Option<u8>,
    pub(crate) signals: Vec<i32>,
}

impl Ended {
    pub(crate) fn is_whole(&self) -> bool {
        self.stubborn.is_empty() && self.cut_off.is_none()
    }
}

pub(crate) struct Supervisor<'a> {
    link: &'a mut Link,
    voice: Voice,
    plan: Plan,
    traces: Traces,
    /// What this process had as children before, until the keeper is told.
    strangers: Vec<Process>,
    command: Process,
    leads_group: bool,
    /// Whether the command waits for leave to begin, or has begun.
    is_ready: bool,
    /// Whether the keeper knows the command, which may then begin.
    is_keeper_told: bool,
    /// Whether it was asked to end because of the lock.
    is_asked: bool,
    ending: Option<Ending>,
    asked: Vec<Process>,
    is_wait_told: bool,
    /// The lock is another's, or may be.
    is_lost: bool,
    /// When the command is killed, if the lock was broken and the key stays locked for now.
    grace_end: Option<Instant>,
    killing: Option<Instant>,
    end: Option<Instant>,
    ended: Ended,
}

impl<'a> Supervisor<'a> {
    pub(crate) fn start(link: &'a mut Link, voice: Voice, plan: Plan) -> io::Result<Self> {
        // Orphans become children of this process, so none of them can hide.
        set_child_subreaper(Some(getpid()))?;
        let own = Process::own()?;
        let strangers = process_tree::strangers(own);
        let mut command = exec::command(&plan.file, &plan.words);
        // That of a lockctl around this one says nothing of this lock.
        command.env_remove("LOCK_SLOT");
        command.envs(plan.variables.iter().map(|(name, value)| (name, value)));
        // With a terminal the command stays in the group of this process: then ^C, ^Z and `fg` work as with any other.
        let leads_group = File::open("/dev/tty").is_err();
        if leads_group {
            command.process_group(0);
        }
        let id = Pid::from_child(&signals::spawn(&mut command)?);
        let command =
            Process::of(id).ok_or_else(|| io::Error::other("cannot find the command's process in /proc"))?;
        let mut traces = Traces::new(None);
        traces.adopt(own, strangers.iter().copied());
        traces.command = Some((command, leads_group));
        Ok(Self {
            link,
            voice,
            plan,
            traces,
            strangers,
            command,
            leads_group,
            is_ready: false,
            is_keeper_told: false,
            is_asked: false,
            ending: None,
            asked: Vec::new(),
            is_wait_told: false,
            is_lost: false,
            grace_end: None,
            killing: None,
            end: None,
            ended: Ended::default(),
        })
    }

    /// Returns when nothing is left of the command, or nothing that can be killed.
    pub(crate) fn run(mut self) -> io::Result<Ended> {
        loop {
            self.reap();
            // This process may have been stopped for long, and the news that it missed decide what is due. What comes
            // after this look at the clock is heard before the next.
            let now = Instant::now();
            loop {
                match self.link.next(now)? {
                    LinkEvent::Time => break,
                    event => self.heed(event),
                }
            }
            let Some(next) = self.act(now) else { return Ok(self.ended) };
            self.let_go();
            let event = self.link.next(next)?;
            self.heed(event);
        }
    }

    fn heed(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Signal { number, by_key } => self.pass_on(number, by_key),
            LinkEvent::Told(FromKeeper::Lost { why, locked_until: Some(until) }) => {
                let lease: Lease = self.link.lease;
                let grace: Duration = self.plan.grace.unwrap_or(lease.certain / 4);
                self.grace_end = Some(Instant::now().after(grace).min(lease.kill_before(until)));
                self.ended.lost = Some(why);
            }
            LinkEvent::Told(FromKeeper::Lost { why, locked_until: None }) => {
                self.is_lost = true;
                self.ended.lost.get_or_insert(why);
            }
            LinkEvent::Told(FromKeeper::Failed { why, .. }) => {
                self.ended.lost.get_or_insert(why);
            }
            LinkEvent::KeeperGone => {
                self.ended.lost.get_or_insert(KEEPER_KILLED.to_owned());
            }
            LinkEvent::Child => self.reap(),
            LinkEvent::Told(_) | LinkEvent::Time => {}
        }
    }

    /// Does what is due, and returns when to look again; nothing if it is over.
    fn act(&mut self, now: Instant) -> Option<Instant> {
        let lease = self.link.lease;
        // The command is always asked to end after the time for a renewal.
        let grace = self.plan.grace.unwrap_or(lease.certain / 4).min(lease.certain / 3);
        let kill = if self.is_lost { now } else { self.grace_end.unwrap_or_else(|| lease.kill_at()) };
        let is_broken: bool = self.grace_end.is_some();
        let ask = if is_broken || self.link.is_over() { now } else { lease.until.before(grace) };
        // What has not begun has nothing to bring to an end.
        let kill = if self.is_keeper_told { kill } else { kill.min(ask) };
        let mut next = if self.is_asked { kill } else { kill.min(ask) };
        if let Some(end) = self.end {
            let left = self.traces.look();
            if left.is_nothing() || !self.is_lost && !is_broken && self.plan.leftovers == Leftovers::Leave {
                return None;
            }
            if left.alive.is_empty() {
                return Some(now.after(AGAIN));
            }
            let Some(later) = self.spare(&left, end, now) else { return self.kill(now) };
            next = next.min(later);
        }
        if now >= kill {
            self.ended.lost.get_or_insert_with(|| "the lease could not be renewed in time".to_owned());
            return self.kill(now);
        }
        if now >= ask && !self.is_asked {
            self.is_asked = true;
            let left: f64 = self.grace_end.unwrap_or(lease.until).since(now).as_secs_f64();
            let state: &str = if is_broken { "was lost" } else { "is about to expire" };
            let why =
                self.ended.lost.get_or_insert_with(|| "the lease could not be renewed in time".to_owned());
            self.voice.say(format_args!(
                "the lock {state}: {why}; sending SIGTERM to the command ({left:.1}s left)"
            ));
            self.traces.look().ask();
            next = kill;
        }
        Some(next)
    }

    /// Kills all there is. Returns when to look again; nothing if it was in vain for long.
    fn kill(&mut self, now: Instant) -> Option<Instant> {
        let since = *self.killing.get_or_insert(now);
        let left = self.traces.kill();
        if now.since(since) > STUBBORN {
            self.ended.stubborn = left.alive;
            return None;
        }
        Some(now.after(AGAIN))
    }

    /// Lets the command begin once it is ready, unless the news of the lock are such that it was killed.
    fn let_go(&mut self) {
        if !self.is_ready || self.is_keeper_told || self.killing.is_some() {
            return;
        }
        self.is_keeper_told = true;
        let (command, leads_group) = (self.command, self.leads_group);
        let strangers = std::mem::take(&mut self.strangers);
        self.link.tell(ToKeeper::Started { command, leads_group, strangers });
        let _ = self.command.signal(Signal::CONT);
    }

    /// Takes note of children that ended, adopted ones too, and of the command when it is ready to run.
    fn reap(&mut self) {
        while let Ok(Some((id, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            if id.as_raw_pid() != self.command.id || self.end.is_some() {
                continue;
            }
            if status.stopped() {
                if exec::cannot_begin(self.command) {
                    self.ended.never_began = true;
                    let _ = self.command.signal(Signal::CONT);
                }
                self.is_ready = true;
                continue;
            }
            let signal = status.terminating_signal().map(|signal| 128 + signal);
            let code = status.exit_status().or(signal).and_then(|code| u8::try_from(code).ok());
            self.ended.code = Some(code.unwrap_or(u8::MAX));
            self.end = Some(Instant::now());
            self.ended.never_began |= !self.is_keeper_told;
            self.traces.command = None;
            self.link.tell(ToKeeper::Reaped);
        }
    }
}
