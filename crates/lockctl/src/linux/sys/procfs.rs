//! Reads process information from `/proc`, and sends signals without being affected by pid reuse.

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

/// The environment variable that identifies keeper processes. The keepers of nested locks are not killed with the
/// command, because they exit by themselves after releasing their locks.
pub(crate) const KEEPER_ENV: &str = "LOCKCTL_KEEPER";

/// Identifies a process. Pids are reused, but never with the same start time.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub(crate) struct Process {
    pub(crate) id: i32,
    pub(crate) start: u64,
}

impl Process {
    pub(crate) fn of(id: Pid) -> Option<Self> {
        Some(ProcessStat::read(id.as_raw_pid())?.process)
    }

    pub(crate) fn current() -> io::Result<Self> {
        Self::of(getpid()).ok_or_else(|| {
            io::Error::other("cannot find lockctl's own process in /proc; check that /proc is mounted")
        })
    }

    /// Sends a signal to this process, but not to another one that has reused its pid.
    pub(crate) fn signal(self, signal: Signal) -> io::Result<()> {
        let Some(id) = Pid::from_raw(self.id) else { return Ok(()) };
        // A process that is missing from `/proc` may just be hidden, in which case it still has the pid.
        let is_same_process = || Self::of(id).is_none_or(|current| current == self);
        let mut result = match pidfd_open(id, PidfdFlags::empty()) {
            // A pidfd refers to the process that had the pid when it was opened, so check the identity afterward.
            Ok(pidfd) if is_same_process() => pidfd_send_signal(pidfd, signal),
            Ok(_) => return Ok(()),
            Err(error) => Err(error),
        };
        // Linux before 5.3 doesn't have these system calls, and the filters of containers and services may deny them.
        if matches!(result, Err(Errno::NOSYS | Errno::PERM)) && is_same_process() {
            result = kill_process(id, signal);
        }
        match result {
            Ok(()) | Err(Errno::SRCH | Errno::NOSYS | Errno::INVAL) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends SIGTERM, and resumes the process in case it is stopped.
    pub(crate) fn terminate(self) {
        let _ = self.signal(Signal::TERM);
        let _ = self.signal(Signal::CONT);
    }

    /// Returns `false` if the process exists, but this user isn't allowed to signal it.
    pub(crate) fn can_be_signaled(self) -> bool {
        self.probe() != Err(Errno::PERM)
    }

    /// Returns whether a process with this pid exists, but is hidden in `/proc`.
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

pub(crate) fn format_processes(processes: &[Process]) -> String {
    let names: Vec<_> =
        processes.iter().map(|process| format!("{} ({})", process.id, process.name())).collect();
    names.join(", ")
}

pub(crate) fn signal_mask(id: i32, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix(name));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}

/// The environment variables that a process was started with.
pub(crate) struct Environment(Vec<u8>);

impl Environment {
    /// Returns `None` if the environment can't be read, such as for another user's process.
    pub(crate) fn of(id: i32) -> Option<Self> {
        read(&format!("/proc/{id}/environ")).map(Self)
    }

    pub(crate) fn has(&self, variable: &str) -> bool {
        self.0.split(|byte| *byte == 0).any(|found| found == variable.as_bytes())
    }

    /// Returns whether there are no variables, which is also the case in the middle of an exec.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_keeper(&self) -> bool {
        self.has(&format!("{KEEPER_ENV}=1"))
    }
}

/// A line of `/proc/<id>/stat`.
pub(crate) struct ProcessStat {
    pub(crate) process: Process,
    state: char,
    pub(crate) parent: i32,
    pub(crate) group: i32,
    pub(crate) session: i32,
    threads: u64,
    virtual_size: u64,
    environment_end: u64,
}

impl ProcessStat {
    pub(crate) fn read(id: i32) -> Option<Self> {
        let line = read(&format!("/proc/{id}/stat"))?;
        Self::parse(id, &String::from_utf8_lossy(&line))
    }

    fn parse(id: i32, line: &str) -> Option<Self> {
        // The fields follow the process name, which is in parentheses and may contain parentheses itself.
        let fields: Vec<_> = line.rsplit_once(") ")?.1.split_ascii_whitespace().collect();
        let number = |index: usize| fields.get(index)?.parse::<u64>().ok();
        Some(Self {
            process: Process { id, start: number(19)? },
            state: fields.first()?.chars().next()?,
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
            session: fields.get(3)?.parse().ok()?,
            threads: number(17)?,
            virtual_size: number(20)?,
            environment_end: number(48).unwrap_or(u64::MAX),
        })
    }

    /// Returns whether no thread is left. The state is that of the first thread, and the others may outlive it.
    pub(crate) fn is_dead(&self) -> bool {
        matches!(self.state, 'Z' | 'X' | 'x') && self.threads <= 1
    }

    pub(crate) fn is_in_exec(&self) -> bool {
        !self.is_dead() && self.virtual_size > 0 && self.environment_end == 0
    }
}

/// Returns `ids` together with the pids of all their descendants.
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

/// Returns the children of a process, including those that `hidepid` or systemd's `ProtectProc=` hides in `/proc`.
/// Their start times are unknown.
pub(crate) fn children(id: i32) -> Vec<Process> {
    children_of_thread(id, id).into_iter().map(|id| Process { id, start: 0 }).collect()
}

/// Returns the pids of the descendants of a process, without reading any other process. This can miss one while others
/// are exiting, and finds none if the kernel has no `children` files.
pub(crate) fn descendants(id: i32) -> Vec<i32> {
    let mut found = vec![id];
    let mut known = HashSet::from([id]);
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        found.extend(children_of_all_threads(parent).filter(|child| known.insert(*child)));
        next += 1;
    }
    found.split_off(1)
}

pub(crate) fn children_of_all_threads(id: i32) -> impl Iterator<Item = i32> {
    ids_in(&format!("/proc/{id}/task")).flat_map(move |thread| children_of_thread(id, thread))
}

fn children_of_thread(id: i32, thread: i32) -> Vec<i32> {
    let list = read(&format!("/proc/{id}/task/{thread}/children")).unwrap_or_default();
    String::from_utf8_lossy(&list).split_ascii_whitespace().filter_map(|id| id.parse().ok()).collect()
}

/// Returns the `RLIMIT_LOCKS` of a process, which every user can read.
pub(crate) fn max_file_locks(id: i32) -> Option<u64> {
    let limits = read(&format!("/proc/{id}/limits"))?;
    let limits = String::from_utf8_lossy(&limits);
    let found = limits.lines().find_map(|line| line.strip_prefix("Max file locks"))?;
    found.split_whitespace().next()?.parse().ok()
}

/// Returns all pids in increasing order, including those of processes that start during the iteration.
pub(crate) fn all_pids() -> impl Iterator<Item = i32> {
    ids_in("/proc")
}

fn ids_in(directory: &str) -> impl Iterator<Item = i32> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Reads a file in one step instead of the usual five, which matters because there is a file for every process.
fn read(path: &str) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(16 * 1024);
    File::open(path).ok()?.read_to_end(&mut text).ok()?;
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_name_with_parentheses() {
        let rest = (4..=52).map(|field| field.to_string()).collect::<Vec<_>>().join(" ");
        let entry = ProcessStat::parse(7, &format!("7 (a) R 1 (b)) S {rest}\n")).unwrap();
        assert_eq!((entry.state, entry.parent, entry.group), ('S', 4, 5));
        assert_eq!((entry.threads, entry.process.start, entry.virtual_size), (20, 22, 23));
        assert_eq!(entry.environment_end, 51);
    }

    #[test]
    fn zombie_with_running_threads_is_alive() {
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
