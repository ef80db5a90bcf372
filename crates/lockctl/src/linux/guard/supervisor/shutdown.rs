//! How the command comes to its end: who gets the signals of lockctl, and how long what is left behind may go on.

use std::{mem, time::Duration};

use rustix::process::{Pid, Signal, getpgrp, kill_process_group};
use signal_hook::consts::{SIGINT, SIGQUIT, SIGTERM};

use super::Supervisor;
use crate::linux::{
    cli::Leftovers,
    guard::{code_of, name_of},
    output::exit::code,
    sys::{
        clock::Instant,
        process_tree::Survivors,
        procfs::{Process, ProcessStat, names, signals_of},
    },
};

/// What remains of a script often ends by itself in a moment, such as a `tee` that reads its last lines.
const PATIENCE: Duration = Duration::from_secs(1);

/// From SIGTERM to SIGKILL for what the command left behind.
const FAREWELL: Duration = Duration::from_secs(2);

/// When people want to know for whom lockctl waits.
const NOTICE: Duration = Duration::from_secs(10);

/// A signal by which somebody wants lockctl to end.
pub(super) struct Ending {
    number: i32,
    at: Instant,
    /// Who got it; nothing if each process did.
    group: Option<Pid>,
}

impl Ending {
    /// Whether the signal did nothing to a process that was there: shells have what they start in the background ignore
    /// SIGINT, and daemons leave the group. What began later belongs to the end of the work.
    fn has_missed(&self, process: Process) -> bool {
        let group = || ProcessStat::read(process.id).map(|now| now.group);
        process.start <= self.at.ticks()
            && (self.group.is_some_and(|heard| group() != Some(heard.as_raw_pid()))
                || signals_of(process.id, "SigIgn:") & (1 << (self.number - 1)) != 0)
    }
}

impl Supervisor<'_> {
    /// Passes a signal on to the command, or to what is left of it. A key reaches a whole group by itself.
    pub(super) fn pass_on(&mut self, number: i32, by_key: bool) {
        self.ended.signals.push(number);
        let Some(signal) = Signal::from_named_raw(number) else { return };
        let (at, by_key) = (Instant::now(), by_key && !self.leads_group);
        // As long as the command is not reaped, no other group can have its id.
        let group = match self.end {
            None if by_key => Some(getpgrp()),
            None if self.leads_group => Pid::from_raw(self.command.id),
            _ => None,
        };
        if let Some(group) = group.filter(|_| !by_key) {
            let _ = kill_process_group(group, signal);
            // What is stopped hears nothing else.
            let _ = kill_process_group(group, Signal::CONT);
        }
        let left = self.traces.look();
        if group.is_none() {
            left.signal(signal);
        }
        if !by_key {
            self.tell_unreachable(name_of(number), &left);
        }
        if [SIGTERM, SIGINT, SIGQUIT].contains(&number) {
            self.ending = Some(Ending { number, at, group });
            if self.end.is_some() && !left.alive.is_empty() {
                self.cut_off();
            }
        }
    }

    fn cut_off(&mut self) {
        if self.plan.leftovers != Leftovers::Kill {
            let code = self.ending.as_ref().map_or(code::UNEXPECTED, |ending| code_of(ending.number));
            self.ended.cut_off.get_or_insert(code);
        }
    }

    fn tell_unreachable(&self, signal: &str, left: &Survivors) {
        let unreachable: Vec<_> =
            left.alive.iter().filter(|process| !process.is_reachable()).copied().collect();
        if !unreachable.is_empty() {
            let ids: Vec<_> = unreachable.iter().map(|process| process.id.to_string()).collect();
            self.voice.say(format_args!(
                "cannot send {signal} to {}, owned by another user; run `sudo kill {}`, and next time start \
                 lockctl with sudo",
                names(&unreachable),
                ids.join(" ")
            ));
        }
    }

    /// Lets what the command left behind go on for as long as it may. Returns when to look again; nothing if it is to
    /// be killed.
    pub(super) fn spare(&mut self, left: &Survivors, end: Instant, now: Instant) -> Option<Instant> {
        let limit = match self.plan.leftovers {
            // Whoever wants the end decides how long that may take, as systemd and Kubernetes do.
            _ if self.ending.is_some() => None,
            Leftovers::For(time) => Some(time),
            Leftovers::Kill => Some(PATIENCE),
            Leftovers::Wait | Leftovers::Leave => None,
        };
        let last = limit.map_or(Instant::NEVER, |limit| end.after(limit));
        let has_missed = |process| self.ending.as_ref().is_some_and(|ending| ending.has_missed(process));
        let is_due =
            |process: &Process| !self.asked.contains(process) && (now >= last || has_missed(*process));
        let unasked: Vec<_> = left.alive.iter().copied().filter(is_due).collect();
        if !unasked.is_empty() {
            let hint = match self.plan.leftovers {
                Leftovers::For(_) if self.ending.is_none() => {
                    "; use `--leftovers 1h` to wait longer, or `--leftovers kill` if they are not needed"
                }
                _ => "",
            };
            let names = names(&unasked);
            self.voice.say(format_args!("terminating background processes: {names}{hint}"));
            unasked.iter().copied().for_each(Process::ask);
            self.asked.extend(unasked);
            self.cut_off();
        }
        if now >= last {
            let kill = last.after(FAREWELL);
            return (now < kill).then_some(kill);
        }
        let notice = end.after(NOTICE);
        if now < notice {
            return Some(last.min(notice));
        }
        if !mem::replace(&mut self.is_wait_told, true) && self.plan.leftovers != Leftovers::Wait {
            let most = limit.map_or_else(String::new, |limit| format!(" up to {limit:?} (see --leftovers)"));
            let names = names(&left.alive);
            self.voice.say(format_args!(
                "the command has exited; waiting{most} for its background processes: {names}"
            ));
        }
        Some(last)
    }
}
