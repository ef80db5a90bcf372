//! What the guard process waits for: signals, the keeper, its children and the clock, one at a time and in one thread.

use std::{
    collections::VecDeque,
    io::{self, Read, Write},
    os::{fd::AsFd, unix::net::UnixStream},
    process::ChildStdout,
};

use lock_file::Handle;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    pipe::fcntl_getpipe_size,
    process::{Pid, Signal},
};
use signal_hook::{
    consts::{SIGCHLD, SIGHUP},
    low_level::siginfo::{Cause, Origin},
};

use crate::linux::{
    ipc::{FromKeeper, KeeperOrder, ToKeeper},
    keeper,
    output::exit::Voice,
    sys::{
        clock::{Alarm, Instant, Lease},
        procfs::Process,
        signals::Signals,
    },
};

/// How long a keeper may take to repeat its latest deadline, for which the pipe had no room.
const REPEAT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

/// Why a lock is lost whose keeper is dead.
pub(crate) const KEEPER_KILLED: &str = "lockctl's keeper process was killed";

/// Something that happened. Of renewals only [`Link::lease`] tells.
#[derive(Debug)]
pub(crate) enum LinkEvent {
    /// Somebody wants lockctl, or the command, to do something. Of a key in the terminal the whole group has heard.
    Signal {
        number: i32,
        by_key: bool,
    },
    Child,
    Told(FromKeeper),
    KeeperGone,
    Time,
}

pub(crate) struct Link {
    voice: Voice,
    signals: Signals,
    alarm: Alarm,
    orders: UnixStream,
    answers: ChildStdout,
    heard: Vec<u8>,
    events: VecDeque<LinkEvent>,
    keeper: Option<Process>,
    is_keeper_gone: bool,
    handle: Option<Handle>,
    /// The lease of the lock, as far as the keeper has told.
    pub(crate) lease: Lease,
}

impl Link {
    pub(crate) fn start(order: &KeeperOrder, voice: Voice) -> io::Result<Self> {
        // Before anything is begun that a signal should end.
        let signals = Signals::catch()?;
        let alarm = Alarm::new()?;
        let (mut child, orders) = keeper::start()?;
        let answers = child.stdout.take().expect("it is a pipe");
        rustix::io::ioctl_fionbio(answers.as_fd(), true)?;
        let keeper = Process::of(Pid::from_child(&child));
        let (heard, events) = (Vec::new(), VecDeque::new());
        let mut link = Self {
            voice,
            signals,
            alarm,
            orders,
            answers,
            heard,
            events,
            keeper,
            is_keeper_gone: false,
            handle: None,
            lease: Lease::new(order.ttl, Instant::now()),
        };
        link.write(order);
        Ok(link)
    }

    /// Tells the keeper something. If it is dead, that is an event.
    pub(crate) fn tell(&mut self, what: ToKeeper) {
        self.write(&what);
    }

    fn write(&mut self, what: &impl serde::Serialize) {
        let mut line = serde_json::to_string(what).expect("it has texts and numbers only");
        line.push('\n');
        let _ = self.orders.write_all(line.as_bytes());
    }

    /// Takes a handle of the lock, if it is on files: it then lasts until this process has ended too.
    pub(crate) fn share(&mut self) -> io::Result<()> {
        self.handle = Some(Handle::receive(&self.orders)?);
        Ok(())
    }

    /// Whether the lock is free as soon as both processes have ended.
    pub(crate) fn is_shared(&self) -> bool {
        self.handle.is_some()
    }

    /// Whether the keeper is dead, and this process has heard all that the keeper had to say.
    pub(crate) fn is_over(&self) -> bool {
        self.is_keeper_gone && self.events.is_empty()
    }

    /// Ends a keeper that does not answer and has nothing to give back.
    pub(crate) fn kill_keeper(&self) {
        if let Some(keeper) = self.keeper {
            let _ = keeper.signal(Signal::KILL);
        }
    }

    /// Waits until `heard` makes something of an event, or until `at`; all other events are ignored.
    pub(crate) fn wait_for<T>(
        &mut self,
        at: Instant,
        mut heard: impl FnMut(LinkEvent) -> Option<T>,
    ) -> io::Result<Option<T>> {
        loop {
            match self.next(at)? {
                LinkEvent::Time => return Ok(None),
                event => {
                    if let Some(found) = heard(event) {
                        return Ok(Some(found));
                    }
                }
            }
        }
    }

    /// Waits for the next event, until `at` at the latest. Signals come first, so that nothing is begun after one.
    pub(crate) fn next(&mut self, at: Instant) -> io::Result<LinkEvent> {
        loop {
            self.gather()?;
            if let Some(event) = self.events.pop_front() {
                match &event {
                    LinkEvent::Told(FromKeeper::Held { lease, .. }) => self.lease = *lease,
                    LinkEvent::Told(FromKeeper::Recorded { until }) => self.lease.renew(*until),
                    LinkEvent::Told(FromKeeper::Renewed { until }) => {
                        self.lease.renew(*until);
                        continue;
                    }
                    LinkEvent::Told(FromKeeper::Warning(text)) => {
                        self.voice.warn(text);
                        continue;
                    }
                    // A lock on files has no deadline, and is held until this process ends too.
                    LinkEvent::KeeperGone => self.lease.end(),
                    _ => {}
                }
                return Ok(event);
            }
            if Instant::now() >= at {
                return Ok(LinkEvent::Time);
            }
            self.alarm.set(at)?;
            let mut sources = vec![
                PollFd::new(&self.signals, PollFlags::IN),
                PollFd::new(&self.alarm, PollFlags::IN),
                PollFd::new(&self.answers, PollFlags::IN),
            ];
            // What has ended would be ready for ever.
            sources.truncate(if self.is_keeper_gone { 2 } else { 3 });
            match poll(&mut sources, None) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Takes what is there without waiting.
    fn gather(&mut self) -> io::Result<()> {
        for Origin { signal: number, cause, .. } in self.signals.pending() {
            // When a terminal is gone, only the first process of its session is told.
            let by_key = cause == Cause::Kernel && number != SIGHUP;
            self.events.push_front(if number == SIGCHLD {
                LinkEvent::Child
            } else {
                LinkEvent::Signal { number, by_key }
            });
        }
        let (mut chunk, mut length_heard, mut has_waited) = ([0; 4096], 0, false);
        while !self.is_keeper_gone {
            match self.answers.read(&mut chunk) {
                Ok(0) => {
                    self.is_keeper_gone = true;
                    self.events.push_back(LinkEvent::KeeperGone);
                }
                Ok(length) => {
                    self.heard.extend(&chunk[..length]);
                    length_heard += length;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if has_waited || length_heard < fcntl_getpipe_size(&self.answers)? / 2 {
                        break;
                    }
                    // The pipe was full, so the latest deadline is not in it: the keeper says that as soon as it can.
                    has_waited = true;
                    let _ = poll(&mut [PollFd::new(&self.answers, PollFlags::IN)], Some(&REPEAT));
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
            while let Some(end) = self.heard.iter().position(|byte| *byte == b'\n') {
                let line: Vec<_> = self.heard.drain(..=end).collect();
                if let Ok(told) = serde_json::from_slice(&line) {
                    self.events.push_back(LinkEvent::Told(told));
                }
            }
        }
        Ok(())
    }
}
