//! What each subcommand does that takes a lock.

use std::{path::Path, process::ExitCode};

use super::once::{self, DoneWhen};
use crate::linux::{
    admin::slots,
    cli::{HoldArgs, LockArgs, OnceArgs, PermitArgs, RunArgs},
    guard::{
        Grant, Guard, exec,
        supervisor::{Ended, Plan, Supervisor},
    },
    ipc::{Mode, ToKeeper, Which},
    output::exit::{By, EndReport, ExitReason, NOT_STARTED, Voice, code},
    sys::{clock::Instant, process_tree::mark, procfs::names},
};

/// Runs a command while holding a lock, or one of its slots.
pub(crate) fn run(run: RunArgs, permits: &PermitArgs) -> ExitCode {
    let mode: Mode = mode(&run.lock, permits, false);
    work(run, mode, None)
}

fn mode(lock: &LockArgs, permits: &PermitArgs, drain: bool) -> Mode {
    match permits.slots {
        Some(slots) if drain => Mode::AllSlots(slots as usize),
        Some(slots) => Mode::OneSlot(slots as usize),
        None if lock.shared => Mode::Shared,
        None => Mode::Exclusive,
    }
}

/// Runs a command that is to run once, unless another machine does the run.
pub(crate) fn once(once: OnceArgs) -> ExitCode {
    let OnceArgs { every, offset, name, until_success, at_most_once, run } = once;
    let which = match (every, name) {
        (Some(period), _) => {
            Which::Every { period, offset: offset.unwrap_or_default(), is_at_most_once: at_most_once }
        }
        (None, name) => Which::Named(name.unwrap_or_default()),
    };
    let when = match (until_success, at_most_once) {
        (true, _) => DoneWhen::Succeeded,
        (_, true) => DoneWhen::Begun,
        _ => DoneWhen::Ended,
    };
    work(run, Mode::Exclusive, Some((which, when)))
}

fn work(run: RunArgs, mode: Mode, once: Option<(Which, DoneWhen)>) -> ExitCode {
    let (which, when) = once.unzip();
    let RunArgs { key, command, shell, grace, leftovers, lock } = run;
    let words = match shell {
        Some(text) => vec!["/bin/sh".into(), "-c".into(), text],
        None => command,
    };
    conclude(key, &lock, |report| {
        let file = exec::find(&words[0])?;
        let program = Path::new(&words[0]).file_name().unwrap_or_default().to_string_lossy();
        let mut guard = Guard::start(&lock, mode, which, Some(&program), report)?;
        let held = guard.acquire(lock.busy_exit_code)?;
        let key: &str = &guard.report.key;
        let fencing_key: String =
            held.slot.map_or_else(|| key.to_owned(), |slot| format!("{}{slot}", slots::key_prefix(key)));
        let mut variables = vec![
            ("LOCK_KEY".to_owned(), key.to_owned()),
            ("LOCK_FENCING_KEY".to_owned(), fencing_key),
            ("LOCK_PREFIX".to_owned(), guard.settings.prefix.clone()),
            ("LOCK_FENCING_TOKEN".to_owned(), held.token.to_string()),
            (guard.cookie.clone(), "1".to_owned()),
        ];
        variables.extend(held.slot.map(|slot| ("LOCK_SLOT".to_owned(), slot.to_string())));
        variables.extend(held.run.clone().map(|run| ("LOCK_RUN".to_owned(), run)));
        if when == Some(DoneWhen::Begun) {
            once::begin(&mut guard)?;
        }
        let plan = Plan { file, words, variables, leftovers, grace };
        supervise(&mut guard, plan, &held, when)
    })
}

/// Runs the command until nothing is left of it, and gives the lock back. A run that happens `once` is recorded
/// before.
fn supervise(
    guard: &mut Guard<'_>,
    plan: Plan,
    held: &Grant,
    when: Option<DoneWhen>,
) -> Result<(), ExitReason> {
    mark(&guard.cookie);
    let ended = match Supervisor::start(&mut guard.link, guard.voice, plan) {
        Ok(supervisor) => supervisor.run()?,
        Err(error) => {
            guard.give_back(false)?;
            let left = if when == Some(DoneWhen::Begun) { once::LEFT_UNDONE } else { NOT_STARTED };
            let why = format!("cannot start the command: {error}; {left}");
            return Err(ExitReason::new(code::UNEXPECTED, why));
        }
    };
    guard.report.held = Instant::now().since(held.since);
    guard.report.code = ended.code.unwrap_or(code::UNEXPECTED);
    guard.report.by = if ended.never_began { By::Lockctl } else { By::Command };
    let recorded = when.map_or(Ok(false), |when| once::settle(guard, when, &ended));
    let Ended { code, lost, stubborn, cut_off, .. } = ended;
    let cut_off = cut_off.filter(|_| code == Some(0));
    let ended = code.map_or_else(|| "is still running".to_owned(), |code| format!("exited with code {code}"));
    if !stubborn.is_empty() {
        let end = if guard.link.is_shared() {
            "stays held until these processes exit".to_owned()
        } else {
            format!("was not released, and will expire within {:?}", guard.settings.ttl)
        };
        guard.voice.say(format_args!("cannot kill {}; the lock {end}", names(&stubborn)));
        guard.link.tell(ToKeeper::Forsake(stubborn));
    } else if let Some(late) = guard.give_back(lost.is_some())?
        && lost.is_none()
        && matches!(recorded, Ok(false))
    {
        let why = format!(
            "the command {ended}, but another process may have run under {} at the same time: {late}",
            guard.key
        );
        return Err(ExitReason::new(code::LOST, why));
    }
    recorded?;
    match (lost, cut_off) {
        (None, Some(code)) => {
            let why =
                "killed background processes that the command left running; their work may be incomplete";
            Err(ExitReason::new(code, why))
        }
        (None, None) => Ok(()),
        (Some(why), _) => {
            let why = format!("{} was lost: {why}; the command was signaled to stop and {ended}", guard.key);
            Err(ExitReason::new(code::LOST, why))
        }
    }
}

/// Holds a lock until somebody says so.
pub(crate) fn hold(hold: HoldArgs) -> ExitCode {
    let HoldArgs { key, time, permits, drain, lock } = hold;
    conclude(key, &lock, |report| {
        let mut guard = Guard::start(&lock, mode(&lock, &permits, drain), None, None, report)?;
        let held = guard.acquire(lock.busy_exit_code)?;
        let how_long = time.map_or_else(String::new, |time| format!(" for {time:?}"));
        let why = guard.report.reason.as_ref().map_or_else(String::new, |reason| format!(" ({reason})"));
        guard.voice.say(format_args!("holding {}{how_long}{why}; press Ctrl-C to release it", guard.key));
        guard.linger(time, &held)
    })
}

/// Does what is to be done, and tells how that ended: to people, in the report, and by the exit code.
fn conclude(
    key: String,
    lock: &LockArgs,
    work: impl FnOnce(&mut EndReport) -> Result<(), ExitReason>,
) -> ExitCode {
    let voice = Voice::of(lock);
    let mut report = EndReport { key, reason: lock.reason.clone(), ..EndReport::default() };
    if let Err(refusal) = work(&mut report) {
        if refusal.is_expected {
            voice.tell(&refusal.why);
        } else {
            voice.say(&refusal.why);
        }
        report.refuse(refusal);
    }
    if let Some(file) = &lock.report
        && let Err(error) = report.write(file)
    {
        voice.say(format_args!("cannot write the report to {}: {error}", file.display()));
    }
    ExitCode::from(report.code)
}
