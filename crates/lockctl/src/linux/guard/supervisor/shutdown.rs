//! Shuts the command down: forwards lockctl's signals, and limits how long background processes may keep running.

use std::{mem, time::Duration};

use rustix::process::{Pid, Signal, getpgrp, kill_process_group};
use signal_hook::consts::{SIGINT, SIGQUIT, SIGTERM};

use super::Supervisor;
use crate::linux::{
    cli::Leftovers,
    guard::{exit_code_for_signal, signal_name},
    output::exit::code,
    sys::{
        clock::Instant,
        process_tree::Survivors,
        procfs::{Process, ProcessStat, format_processes, signal_mask},
    },
};

/// How long `--leftovers kill` waits before sending SIGTERM. A script's background processes often exit by themselves
/// shortly after it, such as a `tee` that is reading its last lines.
const TERM_DELAY: Duration = Duration::from_secs(1);

/// The time between SIGTERM and SIGKILL for background processes.
const KILL_DELAY: Duration = Duration::from_secs(2);

/// How long lockctl waits for background processes before it prints their names.
const REPORT_DELAY: Duration = Duration::from_secs(10);

/// A signal that requested lockctl to exit.
pub(super) struct ShutdownSignal {
    number: i32,
    received_at: Instant,
    /// The process group that received the signal, or `None` if it was sent to every process.
    group: Option<Pid>,
}

impl ShutdownSignal {
    /// Returns whether the signal had no effect on a process that was already running. Shells make background jobs
    /// ignore SIGINT, and daemons leave the process group. A process that started later is part of the shutdown.
    fn has_missed(&self, process: Process) -> bool {
        let group = || ProcessStat::read(process.id).map(|stat| stat.group);
        process.start <= self.received_at.ticks()
            && (self.group.is_some_and(|signaled| group() != Some(signaled.as_raw_pid()))
                || signal_mask(process.id, "SigIgn:") & (1 << (self.number - 1)) != 0)
    }
}

impl Supervisor<'_> {
    /// Forwards a signal to the command, or to its remaining processes. The terminal has already delivered a keyboard
    /// signal to the whole process group.
    pub(super) fn forward_signal(&mut self, number: i32, from_keyboard: bool) {
        self.outcome.signals.push(number);
        let Some(signal) = Signal::from_named_raw(number) else { return };
        let received_at = Instant::now();
        let from_keyboard = from_keyboard && !self.leads_group;
        // Until the command is reaped, no other process group can have its ID.
        let group = match self.exited_at {
            None if from_keyboard => Some(getpgrp()),
            None if self.leads_group => Pid::from_raw(self.command.id),
            _ => None,
        };
        if let Some(group) = group.filter(|_| !from_keyboard) {
            let _ = kill_process_group(group, signal);
            // A stopped process doesn't handle the signal until it is resumed.
            let _ = kill_process_group(group, Signal::CONT);
        }
        let survivors = self.tree.scan();
        if group.is_none() {
            survivors.signal(signal);
        }
        if !from_keyboard {
            self.report_denied_signal(signal_name(number), &survivors);
        }
        if [SIGTERM, SIGINT, SIGQUIT].contains(&number) {
            self.shutdown = Some(ShutdownSignal { number, received_at, group });
            if self.exited_at.is_some() && !survivors.alive.is_empty() {
                self.mark_interrupted();
            }
        }
    }

    fn mark_interrupted(&mut self) {
        if self.spec.leftovers != Leftovers::Kill {
            let code = self
                .shutdown
                .as_ref()
                .map_or(code::UNEXPECTED, |shutdown| exit_code_for_signal(shutdown.number));
            self.outcome.interrupted_code.get_or_insert(code);
        }
    }

    fn report_denied_signal(&self, signal: &str, survivors: &Survivors) {
        let denied: Vec<_> =
            survivors.alive.iter().filter(|process| !process.can_be_signaled()).copied().collect();
        if !denied.is_empty() {
            let ids: Vec<_> = denied.iter().map(|process| process.id.to_string()).collect();
            self.logger.print(format_args!(
                "cannot send {signal} to {}, owned by another user; run `sudo kill {}`, and next time start \
                 lockctl with sudo",
                format_processes(&denied),
                ids.join(" ")
            ));
        }
    }

    /// Applies `--leftovers` to the processes that have outlived the command. Returns when to check again, or `None` if
    /// they must be killed now.
    pub(super) fn handle_leftovers(
        &mut self,
        survivors: &Survivors,
        exited_at: Instant,
        now: Instant,
    ) -> Option<Instant> {
        let limit = match self.spec.leftovers {
            // The sender of the signal decides how long the shutdown may take, as systemd and Kubernetes do.
            _ if self.shutdown.is_some() => None,
            Leftovers::For(time) => Some(time),
            Leftovers::Kill => Some(TERM_DELAY),
            Leftovers::Wait | Leftovers::Leave => None,
        };
        let sigterm_at = limit.map_or(Instant::NEVER, |limit| exited_at.after(limit));
        let has_missed =
            |process| self.shutdown.as_ref().is_some_and(|shutdown| shutdown.has_missed(process));
        let is_due = |process: &Process| {
            !self.terminated.contains(process) && (now >= sigterm_at || has_missed(*process))
        };
        let due: Vec<_> = survivors.alive.iter().copied().filter(is_due).collect();
        if !due.is_empty() {
            let hint = match self.spec.leftovers {
                Leftovers::For(_) if self.shutdown.is_none() => {
                    "; use `--leftovers 1h` to wait longer, or `--leftovers kill` if they are not needed"
                }
                _ => "",
            };
            let names = format_processes(&due);
            self.logger.print(format_args!("terminating background processes: {names}{hint}"));
            due.iter().copied().for_each(Process::terminate);
            self.terminated.extend(due);
            self.mark_interrupted();
        }
        if now >= sigterm_at {
            let sigkill_at = sigterm_at.after(KILL_DELAY);
            return (now < sigkill_at).then_some(sigkill_at);
        }
        let report_at = exited_at.after(REPORT_DELAY);
        if now < report_at {
            return Some(sigterm_at.min(report_at));
        }
        if !mem::replace(&mut self.has_reported_wait, true) && self.spec.leftovers != Leftovers::Wait {
            let up_to = limit.map_or_else(String::new, |limit| format!(" up to {limit:?} (see --leftovers)"));
            let names = format_processes(&survivors.alive);
            self.logger.print(format_args!(
                "the command has exited; waiting{up_to} for its background processes: {names}"
            ));
        }
        Some(sigterm_at)
    }
}
