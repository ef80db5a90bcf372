//! What a command started, wherever it went: found in `/proc`.
//!
//! As long as the guard process lives, it adopts every orphan, so all of them are its descendants. When it is dead,
//! they are known by a cookie in their environment, which reaches those too that left their session, by a limit that
//! they inherit, and by having been seen before.

use std::{collections::HashSet, time::Duration};

use rustix::process::{Pid, Resource, Rlimit, Signal, getpid, getrlimit, kill_process_group, setrlimit};

use super::procfs::{Environment, Process, ProcessStat, all, children, file_locks, with_descendants};

/// What a process that was killed may take to be gone, before it counts as a process that cannot be killed.
pub(crate) const STUBBORN: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Traces {
    /// The parent of all orphans, as long as it lives. Its id alone would not do: whoever has that later has children
    /// that are none of our business. Nothing until the command is started.
    guard: Option<Process>,
    /// Children that the guard process had before it started the command, and their descendants. A shell may have
    /// started them and then replaced itself by `lockctl`.
    strangers: HashSet<Process>,
    /// The command, and whether a process group has its id, as long as it is not reaped.
    pub(crate) command: Option<(Process, bool)>,
    /// A variable with its value. Whoever is the guard itself needs none.
    cookie: Option<String>,
    seen: HashSet<Process>,
    /// Those without the cookie. Nobody gets it later: it comes with a process, or with its parent.
    others: HashSet<Process>,
}

#[derive(Debug)]
pub(crate) struct Survivors {
    pub(crate) alive: Vec<Process>,
    /// Whether nothing can have escaped the look.
    is_certain: bool,
}

impl Survivors {
    pub(crate) fn is_nothing(&self) -> bool {
        self.alive.is_empty() && self.is_certain
    }

    /// Sends a signal to all. Whoever cannot be reached will be found again.
    pub(crate) fn signal(&self, signal: Signal) {
        for process in &self.alive {
            let _ = process.signal(signal);
        }
    }

    pub(crate) fn ask(&self) {
        self.alive.iter().copied().for_each(Process::ask);
    }
}

impl Traces {
    pub(crate) fn new(cookie: Option<String>) -> Self {
        Self {
            guard: None,
            strangers: HashSet::new(),
            command: None,
            cookie,
            seen: HashSet::new(),
            others: HashSet::new(),
        }
    }

    /// Counts the children of the guard as the command's from now on, but for `strangers`.
    pub(crate) fn adopt(&mut self, guard: Process, strangers: impl IntoIterator<Item = Process>) {
        self.guard = Some(guard);
        self.strangers.extend(strangers);
    }

    /// Takes note of processes that another has found.
    pub(crate) fn remember(&mut self, found: impl IntoIterator<Item = Process>) {
        self.seen.extend(found);
    }

    pub(crate) fn kill(&mut self) -> Survivors {
        let mut killed = HashSet::<Process>::new();
        loop {
            // This reaches a whole group in one moment, so that none of it can start another process first.
            if let Some(group) = self.group() {
                let _ = kill_process_group(group, Signal::KILL);
            }
            let left = self.look();
            left.signal(Signal::KILL);
            let before = killed.len();
            killed.extend(&left.alive);
            if killed.len() == before {
                return left;
            }
        }
    }

    /// The process group of the command, if it leads one. Once the command is reaped and its group empty, another group
    /// may have the number, so a member must be known.
    fn group(&mut self) -> Option<Pid> {
        let (command, true) = self.command? else { return None };
        let id = Pid::from_raw(command.id)?;
        if Process::of(id) == Some(command) {
            return Some(id);
        }
        let mut members = all().filter_map(ProcessStat::read).filter(|entry| entry.group == command.id);
        let is_ours = |entry: ProcessStat| {
            self.seen.contains(&entry.process) || self.has_cookie(entry.process, &mut true)
        };
        members.any(is_ours).then_some(id)
    }

    /// Looks at all processes of the machine.
    ///
    /// For the guard one look is certain. Only the guard itself removes a child of its own, by reaping it, so a list of
    /// its children cannot miss one that was there at the beginning; and whoever descends from the guard has an
    /// ancestor among them, since orphans become its children in the moment in which their parent dies.
    pub(crate) fn look(&mut self) -> Survivors {
        let me = getpid().as_raw_pid();
        let entries: Vec<_> =
            all().filter_map(ProcessStat::read).filter(|entry| entry.process.id != me).collect();
        // A command may start millions of processes while the keeper looks now and then.
        let present: HashSet<_> = entries.iter().map(|entry| entry.process).collect();
        self.seen.retain(|process| present.contains(process) || process.is_hidden());
        self.others.retain(|process| present.contains(process));
        let is_guard = |guard: &Process| {
            guard.id == me || entries.iter().any(|entry| entry.process == *guard && !entry.is_dead())
        };
        let group = self.group().map(Pid::as_raw_pid);
        let guard = self.guard.filter(is_guard).map(|guard| guard.id);
        let strangers = entries.iter().filter(|entry| self.strangers.contains(&entry.process));
        let strangers = with_descendants(strangers.map(|entry| entry.process.id).collect(), &entries);
        // An orphan among them would look like a child of the command.
        self.strangers.retain(|process| process.is_hidden());
        self.strangers.extend(
            entries.iter().map(|entry| entry.process).filter(|process| strangers.contains(&process.id)),
        );
        let mut ours = HashSet::new();
        let mut is_certain = true;
        for entry in entries.iter().filter(|entry| !strangers.contains(&entry.process.id)) {
            let id = entry.process.id;
            let is_known = self.seen.contains(&entry.process)
                || guard == Some(entry.parent)
                || self.command.is_some_and(|(command, _)| command == entry.process)
                || group == Some(entry.group);
            if is_known || self.has_cookie(entry.process, &mut is_certain) {
                ours.insert(id);
            }
        }
        // Their children, whatever these did to their environment.
        let ours = with_descendants(ours, &entries);
        let mut alive = Vec::new();
        for entry in entries.iter().filter(|entry| ours.contains(&entry.process.id)) {
            let is_keeper = || Environment::of(entry.process.id).is_some_and(|found| found.has_mark());
            if guard == Some(entry.process.id) || is_keeper() {
                continue;
            }
            if !entry.is_dead() {
                alive.push(entry.process);
            } else if guard == Some(me) && entry.parent == me {
                // Its children may have become ours after they were passed.
                is_certain = false;
            }
        }
        for child in guard.into_iter().chain(ours).flat_map(children) {
            let is_child = |known: &Process| known.id == child.id;
            if child.is_hidden() && !self.seen.iter().chain(&self.strangers).any(is_child) {
                self.seen.insert(child);
            }
        }
        alive.extend(self.seen.iter().filter(|process| !present.contains(process)));
        self.seen.extend(&alive);
        Survivors { alive, is_certain }
    }

    fn has_cookie(&mut self, process: Process, is_certain: &mut bool) -> bool {
        let Some(cookie) = self.cookie.as_deref().filter(|_| !self.others.contains(&process)) else {
            return false;
        };
        // The environment of some programs cannot be read, such as that of `ssh-agent`, and others write over it.
        if limit_of(cookie).is_some_and(|limit| file_locks(process.id) == Some(limit)) {
            return true;
        }
        let Some(mut environment) = Environment::of(process.id) else { return false };
        if environment.is_empty() {
            // In the middle of an exec there is a new memory, and no environment in it yet.
            *is_certain &= !ProcessStat::read(process.id).is_some_and(|now| now.is_being_replaced());
            environment = Environment::of(process.id).unwrap_or(environment);
        }
        let has_cookie = environment.has(cookie);
        if !has_cookie && !environment.is_empty() {
            self.others.insert(process);
        }
        has_cookie
    }
}

/// Marks all that this process starts from now on: Linux heeds no limit on the number of file locks, and all that a
/// command starts inherits it.
pub(crate) fn mark(cookie: &str) {
    let limits = getrlimit(Resource::Locks);
    let _ = setrlimit(Resource::Locks, Rlimit { current: limit_of(cookie), ..limits });
}

/// The same number for the same cookie.
fn limit_of(cookie: &str) -> Option<u64> {
    u64::from_str_radix(cookie.strip_prefix("LOCK_HELD_")?.get(..15)?, 16).ok()
}

/// What descends from the guard before the command is started: the keeper, and children of a shell that became the
/// guard.
pub(crate) fn strangers(guard: Process) -> Vec<Process> {
    let entries: Vec<_> = all().filter_map(ProcessStat::read).collect();
    let mut family = with_descendants(HashSet::from([guard.id]), &entries);
    family.remove(&guard.id);
    let shown = entries.iter().map(|entry| entry.process).filter(|process| family.contains(&process.id));
    shown.chain(children(guard.id)).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;

    use super::*;

    #[test]
    fn only_later_children_are_found() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let child_id = Process::of(Pid::from_child(&child)).unwrap();
        let own = Process::own().unwrap();
        let found = |guard, strangers: Vec<_>| {
            let mut traces = Traces::new(None);
            traces.adopt(guard, strangers);
            traces.look().alive
        };
        assert!(found(own, Vec::new()).contains(&child_id));
        assert!(!found(own, strangers(own)).contains(&child_id));
        // Another has the id of a guard that is dead: here the parent of all orphans.
        assert!(found(Process { id: 1, start: u64::MAX }, Vec::new()).is_empty());
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn a_reused_group_is_spared() {
        let start = |cookie| {
            let mut command = std::process::Command::new("sleep");
            command.arg("1000").env("LOCK_HELD_TEST", cookie).process_group(0).spawn().unwrap()
        };
        let (mut stranger, mut member) = (start("0"), start("1"));
        for (child, is_ours) in [(&mut stranger, false), (&mut member, true)] {
            let mut traces = Traces::new(Some("LOCK_HELD_TEST=1".to_owned()));
            // The command is gone, and a process with its number is there.
            traces.command = Some((Process { id: Pid::from_child(child).as_raw_pid(), start: 0 }, true));
            assert_eq!(traces.group().is_some(), is_ours);
        }
        let mut traces = Traces::new(Some("LOCK_HELD_TEST=1".to_owned()));
        traces.command = Some((Process { id: Pid::from_child(&stranger).as_raw_pid(), start: 0 }, true));
        traces.kill();
        assert!(stranger.try_wait().unwrap().is_none(), "another's process was killed");
        assert!(member.wait().unwrap().code().is_none(), "what has the cookie is killed");
        stranger.kill().unwrap();
        stranger.wait().unwrap();
    }
}
