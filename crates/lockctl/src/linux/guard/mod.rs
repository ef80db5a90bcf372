//! The guard process: the one that people, shells and supervisors see.

pub(crate) mod events;
pub(crate) mod exec;
pub(crate) mod supervisor;

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use lock_any::Key;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use signal_hook::low_level::signal_name;

use super::{
    cli::LockArgs,
    guard::events::{KEEPER_KILLED, Link, LinkEvent},
    ipc::{FromKeeper, KeeperOrder, Mode, ToKeeper, Which},
    output::exit::{EndReport, ExitReason, NOT_STARTED, Voice, code},
    run_outcome,
    settings::{self, Settings},
    sys::{clock::Instant, process_tree::STUBBORN, procfs::Process},
};

/// How long a keeper may take to leave a queue before this process ends without it.
const LEAVING: Duration = Duration::from_secs(1);

/// How often `lockctl hold` looks whether anybody is still there.
const LOOK: Duration = Duration::from_secs(5);

const NOT_RENEWED: &str = "the lease could not be renewed in time";

/// On PostgreSQL, a fenced transaction keeps a key busy even after its holder is gone.
const NO_HOLDER: &str = "no holder was found, so an open transaction that called lock_fence may be blocking it; \
                         check with `lockctl show`";

/// The lock, as the keeper told of it.
pub(super) struct Grant {
    pub(super) since: Instant,
    pub(super) token: u64,
    pub(super) slot: Option<usize>,
    /// The name of the run, of a command that runs once.
    pub(super) run: Option<String>,
}

/// This process, from the question for the lock on.
pub(super) struct Guard<'a> {
    pub(super) link: Link,
    pub(super) voice: Voice,
    pub(super) settings: Settings,
    mode: Mode,
    /// For people: quoted, and cut if it is long.
    pub(super) key: String,
    /// The name of a variable that is in the environment of all that the command starts, and nowhere else.
    pub(super) cookie: String,
    pub(super) report: &'a mut EndReport,
}

impl<'a> Guard<'a> {
    /// Checks all that can be checked here, and has the keeper ask for the lock, under which `command` is to run.
    pub(super) fn start(
        lock: &LockArgs,
        mode: Mode,
        run: Option<Which>,
        command: Option<&str>,
        report: &'a mut EndReport,
    ) -> Result<Self, ExitReason> {
        let voice = Voice::of(lock);
        if lock.shared && run.is_some() {
            let why: &str = "`lockctl once` cannot use --shared, because only one machine may run the job";
            return Err(ExitReason::new(code::USAGE, why));
        }
        let key = format!("{:?}", Key::new(&report.key)?);
        let settings = Settings::find(&lock.place, lock.ttl)?;
        settings::warn_of_password(&lock.place, voice);
        let cookie = format!("LOCK_HELD_{:032x}", rand::random::<u128>());
        let order = KeeperOrder {
            address: settings.address.clone(),
            password: settings.password.clone(),
            key: report.key.clone(),
            prefix: settings.prefix.clone(),
            ttl: settings.ttl,
            wait: if lock.no_wait { Some(Duration::ZERO) } else { lock.wait },
            mode,
            cookie: format!("{cookie}=1"),
            guard: Process::own()?,
            command: command.map(str::to_owned),
            reason: lock.reason.clone(),
            // Cron would send a mail.
            is_watched: lock.verbose || !lock.quiet && io::stderr().is_terminal(),
            run,
        };
        voice.tell(format_args!("acquiring {key} on {}", settings.shown));
        Ok(Self { link: Link::start(&order, voice)?, voice, settings, mode, key, cookie, report })
    }

    /// Waits for the lock. Whatever ends the wait, the command is not started afterwards.
    pub(super) fn acquire(&mut self, busy_exit_code: u8) -> Result<Grant, ExitReason> {
        let start = Instant::now();
        let mut held = None;
        let acquired = loop {
            // This process may have been stopped when the lock came, and have much to hear of what followed.
            let next = if held.is_some() { Instant::now() } else { Instant::NEVER };
            match self.link.next(next)? {
                LinkEvent::Told(FromKeeper::Connected { location }) => {
                    self.voice
                        .tell(format_args!("connected to {location} with prefix {:?}", self.settings.prefix));
                }
                LinkEvent::Told(FromKeeper::Held { token, slot, run, .. }) => {
                    if self.settings.directory.is_some() {
                        self.link.share()?;
                    }
                    held = Some(Grant { since: Instant::now(), token, slot, run });
                }
                LinkEvent::Told(FromKeeper::Lost { why, .. }) => {
                    let why =
                        format!("{} was lost right after it was acquired: {why}; {NOT_STARTED}", self.key);
                    break Err(ExitReason::new(code::LOST, why));
                }
                LinkEvent::Time => match held.take() {
                    // The keeper stands still, or cannot renew the lock.
                    Some(_) if Instant::now() >= self.link.lease.kill_at() => {
                        self.leave()?;
                        let why = format!(
                            "{} was acquired, but its lease is about to expire; {NOT_STARTED}",
                            self.key
                        );
                        break Err(ExitReason::new(code::LOST, why));
                    }
                    Some(held) => break Ok(held),
                    None => {}
                },
                LinkEvent::Told(FromKeeper::Done { record, passed_over: None }) => {
                    break Err(ExitReason::expected(format!("nothing to do for {}: {record}", self.key)));
                }
                LinkEvent::Told(FromKeeper::Done { record, passed_over: Some(run) }) => {
                    let why = format!(
                        "skipped {run} because {} already has a later run: {record}; use a name that sorts after it",
                        self.key
                    );
                    break Err(ExitReason::new(code::PASSED_OVER, why));
                }
                LinkEvent::Told(FromKeeper::Waiting { holder }) => {
                    let holder =
                        holder.map_or_else(String::new, |holder| format!(", which is held by {holder}"));
                    self.voice.say(format_args!("waiting for {}{holder}", self.key));
                }
                LinkEvent::Told(FromKeeper::Busy { holder }) => {
                    let (key, shown) = (&self.key, &self.settings.shown);
                    let why: String = match (self.mode, holder) {
                        (Mode::OneSlot(slots), holder) => {
                            let held: String =
                                holder.map_or_else(String::new, |holder| format!("; it is held by {holder}"));
                            format!("no slot is free (--slots {slots}){held}")
                        }
                        (_, Some(holder)) => format!("it is held by {holder}"),
                        (Mode::Shared, None) => "a writer holds it or is waiting for it".to_owned(),
                        (_, None) if self.settings.is_postgres => NO_HOLDER.to_owned(),
                        (_, None) => "it is held by another process".to_owned(),
                    };
                    let why: String = format!("{key} is busy on {shown}: {why}");
                    let is_expected = busy_exit_code == 0;
                    break Err(ExitReason { is_expected, ..ExitReason::new(busy_exit_code, why) });
                }
                LinkEvent::Told(FromKeeper::Failed { code, why, .. }) => {
                    let why = format!("cannot acquire {}: {why}; {NOT_STARTED}", self.key);
                    break Err(ExitReason::new(code, why));
                }
                LinkEvent::Signal { number: signal, .. } => {
                    self.leave()?;
                    let why =
                        format!("received {} while waiting for {}; {NOT_STARTED}", name_of(signal), self.key);
                    break Err(ExitReason::new(code_of(signal), why));
                }
                LinkEvent::KeeperGone => {
                    let why = format!("{KEEPER_KILLED}; {NOT_STARTED}");
                    break Err(ExitReason::new(code::UNEXPECTED, why));
                }
                LinkEvent::Told(_) | LinkEvent::Child => {}
            }
        };
        self.report.waited = Instant::now().since(start);
        let held = acquired?;
        self.report.token = Some(held.token);
        self.report.run.clone_from(&held.run);
        self.report.slot = held.slot;
        if let Some(slot) = held.slot {
            self.key = format!("slot {slot} of {}", self.key);
        }
        if let Mode::AllSlots(slots) = self.mode {
            self.key = format!("every slot of {} (--slots {slots})", self.key);
        }
        self.voice.tell(format_args!("acquired {} with fencing token {}", self.key, held.token));
        Ok(held)
    }

    /// Leaves the queue. The keeper goes on with that if the servers are slow.
    fn leave(&mut self) -> Result<(), ExitReason> {
        self.link.tell(ToKeeper::Release);
        let last = Instant::now().after(LEAVING);
        self.link.wait_for(last, |event| matches!(event, LinkEvent::KeeperGone).then_some(()))?;
        Ok(())
    }

    /// Waits for a signal, or for the end of the time.
    pub(super) fn linger(&mut self, time: Option<Duration>, held: &Grant) -> Result<(), ExitReason> {
        let end = time.map_or(Instant::NEVER, |time| held.since.after(time));
        let lost = loop {
            if is_deserted() {
                break None;
            }
            let look = Instant::now().after(LOOK);
            match self.link.next(end.min(self.link.lease.until).min(look))? {
                LinkEvent::Signal { .. } => break None,
                LinkEvent::Time if Instant::now() >= end => break None,
                LinkEvent::Time if Instant::now() >= self.link.lease.until => {
                    break Some(NOT_RENEWED.to_owned());
                }
                LinkEvent::Told(FromKeeper::Lost { why, .. } | FromKeeper::Failed { why, .. }) => {
                    break Some(why);
                }
                LinkEvent::KeeperGone => break Some(KEEPER_KILLED.to_owned()),
                _ => {}
            }
        };
        self.report.held = Instant::now().since(held.since);
        match self.give_back(lost.is_some())?.or(lost) {
            None => Ok(()),
            Some(why) => Err(ExitReason::new(code::LOST, format!("{} was lost: {why}", self.key))),
        }
    }

    /// Gives the lock back. Returns why the lock was lost before, if that is so.
    pub(super) fn give_back(&mut self, is_lost: bool) -> Result<Option<String>, ExitReason> {
        if self.link.is_over() {
            return Ok(None);
        }
        self.link.tell(ToKeeper::Release);
        let last = Instant::now().after(if is_lost { LEAVING } else { STUBBORN + LEAVING });
        let answer = self.link.wait_for(last, |event| match event {
            LinkEvent::Told(
                told @ (FromKeeper::Released | FromKeeper::Lost { .. } | FromKeeper::Failed { .. }),
            ) => Some(Some(told)),
            LinkEvent::KeeperGone => Some(None),
            _ => None,
        })?;
        let is_shared = self.link.is_shared();
        let why = match answer {
            Some(Some(FromKeeper::Lost { why, .. } | FromKeeper::Failed { code: code::LOST, why, .. })) => {
                return Ok(Some(why));
            }
            Some(Some(FromKeeper::Failed { why, .. })) => why,
            Some(Some(_)) => {
                self.voice.tell(format_args!("released {}", self.key));
                return Ok(None);
            }
            // Then the lock ends with this process.
            Some(None) if is_shared => return Ok(None),
            Some(None) => KEEPER_KILLED.to_owned(),
            None if is_lost || is_shared => {
                // The keeper stands still. A lease is lost by then, and a lock on files ends with both processes.
                self.link.kill_keeper();
                return Ok(None);
            }
            None => "the server is not responding".to_owned(),
        };
        if !is_lost {
            let (key, ttl) = (&self.key, self.settings.ttl);
            self.voice.say(format_args!("cannot release {key}: {why}; it will expire within {ttl:?}"));
        }
        Ok(None)
    }

    /// Has the run recorded with this outcome, as done or as failed. Returns the signal that came meanwhile.
    pub(super) fn record(&mut self, outcome: &str, is_done: bool) -> Result<Option<i32>, ExitReason> {
        self.link.tell(ToKeeper::Record { outcome: outcome.to_owned(), is_done });
        // The keeper tries as long as the lock lasts.
        let last = Instant::now().after(self.settings.ttl + STUBBORN);
        let mut signal = None;
        let answer = self.link.wait_for(last, |event| match event {
            LinkEvent::Told(FromKeeper::Recorded { .. }) => Some(Ok(())),
            // The keeper says that of a loss before it heard of the record, and then writes none.
            LinkEvent::Told(FromKeeper::Lost { why, .. }) => Some(Err(ExitReason::new(code::LOST, why))),
            LinkEvent::Told(FromKeeper::Failed { code, why, has_effect }) => {
                Some(Err(ExitReason { has_effect, ..ExitReason::new(code, why) }))
            }
            LinkEvent::KeeperGone => Some(Err(ExitReason::new(code::LOST, KEEPER_KILLED).with_effect())),
            LinkEvent::Signal { number, .. } => {
                signal = Some(number);
                None
            }
            _ => None,
        })?;
        let silent = || ExitReason::new(code::UNEXPECTED, "lockctl's keeper process is not responding");
        answer.unwrap_or_else(|| Err(silent().with_effect()))?;
        let what = if is_done { "run" } else { "failure" };
        self.voice.tell(format_args!("recorded the {what}: {}", run_outcome::describe(outcome)));
        Ok(signal)
    }
}

/// Whether input, output and messages all lead to somebody who is gone: an `ssh` without a terminal that lost its
/// connection sends no signal.
fn is_deserted() -> bool {
    let (input, output, messages) = (io::stdin(), io::stdout(), io::stderr());
    let none = PollFlags::empty();
    let mut streams = [PollFd::new(&input, none), PollFd::new(&output, none), PollFd::new(&messages, none)];
    let _ = poll(&mut streams, Some(&Timespec::default()));
    streams.iter().all(|stream| stream.revents().intersects(PollFlags::HUP | PollFlags::ERR))
}

pub(super) fn name_of(signal: i32) -> &'static str {
    signal_name(signal).unwrap_or("a signal")
}

/// What shells make of a signal.
pub(super) fn code_of(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}
