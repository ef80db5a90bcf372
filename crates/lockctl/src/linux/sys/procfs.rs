//! Processes, as `/proc` shows them.

use std::{
    collections::HashSet,
    fs::{self, File},
    io::{self, Read},
};

use rustix::{
    io::Errno,
    process::{
        Pid, PidfdFlags, Signal, getpid, kill_process, pidfd_open, pidfd_send_signal, test_kill_process,
    },
};
use serde::{Deserialize, Serialize};

/// Stands in the environment of keeper processes. The keepers of nested locks are no part of the command: they end by
/// themselves once they have given their locks back.
pub(crate) const KEEPER_MARK: &str = "LOCKCTL_KEEPER";

/// A process. An id is given again after a while, but not with the same start.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub(crate) struct Process {
    pub(crate) id: i32,
    pub(crate) start: u64,
}

impl Process {
    pub(crate) fn of(id: Pid) -> Option<Self> {
        Some(ProcessStat::read(id.as_raw_pid())?.process)
    }

    pub(crate) fn own() -> io::Result<Self> {
        Self::of(getpid()).ok_or_else(|| {
            io::Error::other("cannot find lockctl's own process in /proc; check that /proc is mounted")
        })
    }

    /// Sends a signal to this process, and to no other process that has the same id now.
    pub(crate) fn signal(self, signal: Signal) -> io::Result<()> {
        let Some(id) = Pid::from_raw(self.id) else { return Ok(()) };
        // What `/proc` does not show may be hidden, and has then kept the id.
        let is_this = || Self::of(id).is_none_or(|now| now == self);
        let mut sent = match pidfd_open(id, PidfdFlags::empty()) {
            // The handle stays with the process that had the id at the opening, so a look after that tells which.
            Ok(handle) if is_this() => pidfd_send_signal(handle, signal),
            Ok(_) => return Ok(()),
            Err(error) => Err(error),
        };
        // Linux before 5.3 does not know these calls, and filters of containers and services may refuse them.
        if matches!(sent, Err(Errno::NOSYS | Errno::PERM)) && is_this() {
            sent = kill_process(id, signal);
        }
        match sent {
            Ok(()) | Err(Errno::SRCH | Errno::NOSYS | Errno::INVAL) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn ask(self) {
        let _ = self.signal(Signal::TERM);
        let _ = self.signal(Signal::CONT);
    }

    /// Whether this user may send signals to this process, as far as that exists.
    pub(crate) fn is_reachable(self) -> bool {
        self.probe() != Err(Errno::PERM)
    }

    /// Whether there is a process with this id that `/proc` does not show.
    pub(crate) fn is_hidden(self) -> bool {
        ProcessStat::read(self.id).is_none() && self.probe() != Err(Errno::SRCH)
    }

    fn probe(self) -> rustix::io::Result<()> {
        Pid::from_raw(self.id).map_or(Err(Errno::SRCH), test_kill_process)
    }

    pub(crate) fn name(self) -> String {
        let name = fs::read_to_string(format!("/proc/{}/comm", self.id));
        name.map_or_else(|_| "hidden in /proc".to_owned(), |name| name.trim_end().to_owned())
    }
}

pub(crate) fn names(processes: &[Process]) -> String {
    let names: Vec<_> =
        processes.iter().map(|process| format!("{} ({})", process.id, process.name())).collect();
    names.join(", ")
}

pub(crate) fn signals_of(id: i32, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix(name));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}

/// The variables of a process, as the process began with them.
pub(crate) struct Environment(Vec<u8>);

impl Environment {
    /// Nothing if the process is that of another user, whose variables may not be read.
    pub(crate) fn of(id: i32) -> Option<Self> {
        read(&format!("/proc/{id}/environ")).map(Self)
    }

    pub(crate) fn has(&self, variable: &str) -> bool {
        self.0.split(|byte| *byte == 0).any(|found| found == variable.as_bytes())
    }

    /// Whether there is nothing, as in the middle of an exec.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn has_mark(&self) -> bool {
        self.has(&format!("{KEEPER_MARK}=1"))
    }
}

/// A line of `/proc/<id>/stat`.
pub(crate) struct ProcessStat {
    pub(crate) process: Process,
    state: char,
    pub(crate) parent: i32,
    pub(crate) group: i32,
    threads: u64,
    memory: u64,
    environment_end: u64,
}

impl ProcessStat {
    pub(crate) fn read(id: i32) -> Option<Self> {
        let line = read(&format!("/proc/{id}/stat"))?;
        Self::parse(id, &String::from_utf8_lossy(&line))
    }

    fn parse(id: i32, line: &str) -> Option<Self> {
        // The name before stands in parentheses, and may have some itself.
        let fields: Vec<_> = line.rsplit_once(") ")?.1.split_ascii_whitespace().collect();
        let number = |index: usize| fields.get(index)?.parse::<u64>().ok();
        Some(Self {
            process: Process { id, start: number(19)? },
            state: fields.first()?.chars().next()?,
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
            threads: number(17)?,
            memory: number(20)?,
            environment_end: number(48).unwrap_or(u64::MAX),
        })
    }

    /// Returns whether no thread is left. The state is that of the first thread, and the others may outlive it.
    pub(crate) fn is_dead(&self) -> bool {
        matches!(self.state, 'Z' | 'X' | 'x') && self.threads <= 1
    }

    pub(crate) fn is_being_replaced(&self) -> bool {
        !self.is_dead() && self.memory > 0 && self.environment_end == 0
    }
}

/// Adds all that descends from processes.
pub(crate) fn with_descendants(mut ids: HashSet<i32>, entries: &[ProcessStat]) -> HashSet<i32> {
    loop {
        let before = ids.len();
        let children = entries.iter().filter(|entry| ids.contains(&entry.parent));
        let children: Vec<_> = children.map(|entry| entry.process.id).collect();
        ids.extend(children);
        if ids.len() == before {
            return ids;
        }
    }
}

/// The children of a process, also those that `/proc` hides, as it does by `hidepid`, or in units with `ProtectProc=`.
/// Their start is not known.
pub(crate) fn children(id: i32) -> Vec<Process> {
    let list = read(&format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
    let ids = String::from_utf8_lossy(&list);
    ids.split_ascii_whitespace().filter_map(|id| Some(Process { id: id.parse().ok()?, start: 0 })).collect()
}

/// How many file locks a process may have, which everybody may read.
pub(crate) fn file_locks(id: i32) -> Option<u64> {
    let limits = read(&format!("/proc/{id}/limits"))?;
    let limits = String::from_utf8_lossy(&limits);
    let found = limits.lines().find_map(|line| line.strip_prefix("Max file locks"))?;
    found.split_whitespace().next()?.parse().ok()
}

/// All ids in growing order, also of processes that begin meanwhile.
pub(crate) fn all() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Reads a file in one step, where the usual way takes five: there are as many files as processes.
fn read(path: &str) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(16 * 1024);
    File::open(path).ok()?.read_to_end(&mut text).ok()?;
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_may_have_parentheses() {
        let rest = (4..=52).map(|field| field.to_string()).collect::<Vec<_>>().join(" ");
        let entry = ProcessStat::parse(7, &format!("7 (a) R 1 (b)) S {rest}\n")).unwrap();
        assert_eq!((entry.state, entry.parent, entry.group), ('S', 4, 5));
        assert_eq!((entry.threads, entry.process.start, entry.memory), (20, 22, 23));
        assert_eq!(entry.environment_end, 51);
    }

    #[test]
    fn a_process_lives_with_its_threads() {
        let is_dead = |state: char, threads: u8| {
            let line = format!(
                "7 (a) {state} 1 1 1 0 -1 0 0 0 0 0 0 0 0 0 20 0 {threads} 0 22 23 {}",
                "0 ".repeat(30)
            );
            ProcessStat::parse(7, &line).unwrap().is_dead()
        };
        assert!(is_dead('Z', 1) && !is_dead('Z', 2) && !is_dead('S', 1));
    }
}
