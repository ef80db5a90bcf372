//! Finds all of a command's descendants in `/proc`, including those that have detached from it.
//!
//! While the guard process is alive, it adopts every orphan, so they are all its descendants. After it has died, they
//! are recognized by a cookie in their environment, which also works for processes that have left their session, by an
//! inherited resource limit, or because an earlier scan found them.

use std::{collections::HashSet, time::Duration};

use rustix::process::{
    Pid, Resource, Rlimit, Signal, getpid, getppid, getrlimit, kill_process_group, setrlimit,
};

use super::procfs::{
    Environment, Process, ProcessStat, all_pids, children, children_of_all_threads, descendants,
    max_file_locks, with_descendants,
};

/// How long a process may take to exit after SIGKILL before it counts as unkillable.
pub(crate) const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks which processes belong to the command.
#[derive(Debug)]
pub(crate) struct ProcessTree {
    /// The process that adopts all orphans while it is alive, or `None` until the command is started. Its pid would not
    /// be enough, because a process that reuses the pid has unrelated children.
    guard: Option<Process>,
    /// Children that the guard process had before it started the command, and their descendants. A shell may have
    /// started them and then replaced itself with `lockctl`.
    inherited: HashSet<Process>,
    /// The command's main process and whether it leads a process group, until it is reaped.
    pub(crate) command: Option<(Process, bool)>,
    /// The `NAME=value` entry in the command's environment. The guard itself doesn't need it.
    cookie: Option<String>,
    seen: HashSet<Process>,
    /// Processes that don't have the cookie. They can't get it later, because a process starts with it or inherits it.
    without_cookie: HashSet<Process>,
}

/// The command's processes that a scan found alive.
#[derive(Debug)]
pub(crate) struct Survivors {
    pub(crate) alive: Vec<Process>,
    /// Whether the scan is guaranteed to have missed no process.
    is_complete: bool,
}

/// Whether a process has the command's cookie.
#[derive(PartialEq)]
enum Cookie {
    Present,
    Absent,
    /// The process is in the middle of an exec, so its new address space contains no environment yet.
    Unknown {
        parent: i32,
    },
}

impl Survivors {
    pub(crate) fn are_all_gone(&self) -> bool {
        self.alive.is_empty() && self.is_complete
    }

    /// Sends a signal to every process. Errors are ignored, because the next scan finds the process again.
    pub(crate) fn signal(&self, signal: Signal) {
        for process in &self.alive {
            let _ = process.signal(signal);
        }
    }

    pub(crate) fn terminate(&self) {
        self.alive.iter().copied().for_each(Process::terminate);
    }
}

impl ProcessTree {
    pub(crate) fn new(cookie: Option<String>) -> Self {
        Self {
            guard: None,
            inherited: HashSet::new(),
            command: None,
            cookie,
            seen: HashSet::new(),
            without_cookie: HashSet::new(),
        }
    }

    /// From now on, treats the guard's children as part of the command, except for `inherited`.
    pub(crate) fn adopt(&mut self, guard: Process, inherited: impl IntoIterator<Item = Process>) {
        self.guard = Some(guard);
        self.inherited.extend(inherited);
    }

    /// Adds processes that the guard has found.
    pub(crate) fn remember(&mut self, found: impl IntoIterator<Item = Process>) {
        self.seen.extend(found);
    }

    pub(crate) fn kill(&mut self) -> Survivors {
        let mut killed = HashSet::<Process>::new();
        loop {
            // This signals the whole group atomically, so that no member can start another process first.
            if let Some(group) = self.group() {
                let _ = kill_process_group(group, Signal::KILL);
            }
            let survivors = self.scan();
            survivors.signal(Signal::KILL);
            let before = killed.len();
            killed.extend(&survivors.alive);
            if killed.len() == before {
                return survivors;
            }
        }
    }

    /// Returns the command's process group, if it leads one. Once the command is reaped and its group is empty, the ID
    /// can be reused, so the group must have a member that is known to belong to the command.
    fn group(&mut self) -> Option<Pid> {
        let (command, true) = self.command? else { return None };
        let id = Pid::from_raw(command.id)?;
        if Process::of(id) == Some(command) {
            return Some(id);
        }
        let mut members = all_pids().filter_map(ProcessStat::read).filter(|entry| entry.group == command.id);
        let is_ours = |entry: ProcessStat| {
            self.seen.contains(&entry.process) || self.cookie_of(entry.process) == Cookie::Present
        };
        members.any(is_ours).then_some(id)
    }

    /// Scans all processes on the machine, and returns those of the command.
    ///
    /// A single scan is enough in the guard. Its children only disappear when it reaps them, so a scan cannot miss a
    /// child that existed when the scan started. Every other descendant has an ancestor among those children, because
    /// the guard adopts an orphan at the moment when its parent dies.
    pub(crate) fn scan(&mut self) -> Survivors {
        if self.is_childless_guard() {
            return Survivors { alive: Vec::new(), is_complete: true };
        }
        // When the guard dies, the same process adopts the keeper and the command's orphans.
        self.scan_with(all_pids(), |parent| Pid::from_raw(parent) == getppid())
    }

    /// Returns whether this process is the guard, and only has the children from before it started the command. That
    /// is the usual state after the command, and makes a scan unnecessary.
    fn is_childless_guard(&self) -> bool {
        let Some(guard) = self.guard.filter(|guard| guard.id == getpid().as_raw_pid()) else { return false };
        let is_inherited =
            |id| ProcessStat::read(id).is_some_and(|child| self.inherited.contains(&child.process));
        let children: Vec<i32> = children_of_all_threads(guard.id).collect();
        // A kernel without `children` files doesn't even list the keeper.
        !children.is_empty() && children.into_iter().all(is_inherited)
    }

    /// Remembers the command's current processes while the guard is alive. This only reads the guard's descendants, so
    /// unlike [`scan`](Self::scan), it can miss a process, and doesn't prove that the command is gone.
    pub(crate) fn track(&mut self) {
        let Some(guard) = self.guard else { return };
        let known = self.seen.iter().chain(&self.inherited).chain([&guard]).map(|process| process.id);
        let pids: HashSet<i32> = known.chain(possible_descendants(guard)).collect();
        self.scan_with(pids.into_iter(), |_| false);
    }

    fn scan_with(
        &mut self,
        pids: impl Iterator<Item = i32>,
        adopts_orphans: impl Fn(i32) -> bool,
    ) -> Survivors {
        let own_pid = getpid().as_raw_pid();
        let entries: Vec<_> =
            pids.filter_map(ProcessStat::read).filter(|entry| entry.process.id != own_pid).collect();
        // Drop processes that have exited, because a command may start millions over the keeper's periodic scans.
        let current: HashSet<_> = entries.iter().map(|entry| entry.process).collect();
        self.seen.retain(|process| current.contains(process) || process.is_hidden());
        self.without_cookie.retain(|process| current.contains(process));
        let is_guard = |guard: &Process| {
            guard.id == own_pid || entries.iter().any(|entry| entry.process == *guard && !entry.is_dead())
        };
        let group = self.group().map(Pid::as_raw_pid);
        let guard = self.guard.filter(is_guard).map(|guard| guard.id);
        let inherited = entries.iter().filter(|entry| self.inherited.contains(&entry.process));
        let inherited = with_descendants(inherited.map(|entry| entry.process.id).collect(), &entries);
        // Remember the descendants of inherited children. Once orphaned, they would seem to belong to the command.
        self.inherited.retain(|process| process.is_hidden());
        self.inherited.extend(
            entries.iter().map(|entry| entry.process).filter(|process| inherited.contains(&process.id)),
        );
        let mut ours = HashSet::new();
        let mut is_complete = true;
        for entry in entries.iter().filter(|entry| !inherited.contains(&entry.process.id)) {
            let id = entry.process.id;
            let is_known = self.seen.contains(&entry.process)
                || guard == Some(entry.parent)
                || self.command.is_some_and(|(command, _)| command == entry.process)
                || group == Some(entry.group);
            match if is_known { Cookie::Present } else { self.cookie_of(entry.process) } {
                Cookie::Present => drop(ours.insert(id)),
                Cookie::Absent => {}
                // Any other process of the command is found through its parent. Waiting for all would never end on a
                // machine that keeps starting programs.
                Cookie::Unknown { parent } => is_complete &= !adopts_orphans(parent),
            }
        }
        // Include their descendants, even those that have changed their environment.
        let ours = with_descendants(ours, &entries);
        let mut alive = Vec::new();
        for entry in entries.iter().filter(|entry| ours.contains(&entry.process.id)) {
            let is_keeper = || Environment::of(entry.process.id).is_some_and(|found| found.is_keeper());
            if guard == Some(entry.process.id) || is_keeper() {
                continue;
            }
            if !entry.is_dead() {
                alive.push(entry.process);
            } else if guard == Some(own_pid) && entry.parent == own_pid {
                // The guard may have adopted this process's children after the scan had passed them.
                is_complete = false;
            }
        }
        for child in guard.into_iter().chain(ours).flat_map(children) {
            let is_child = |known: &Process| known.id == child.id;
            if child.is_hidden() && !self.seen.iter().chain(&self.inherited).any(is_child) {
                self.seen.insert(child);
            }
        }
        alive.extend(self.seen.iter().filter(|process| !current.contains(process)));
        self.seen.extend(&alive);
        Survivors { alive, is_complete }
    }

    fn cookie_of(&mut self, process: Process) -> Cookie {
        let Some(cookie) = self.cookie.as_deref().filter(|_| !self.without_cookie.contains(&process)) else {
            return Cookie::Absent;
        };
        // Some programs, such as `ssh-agent`, make their environment unreadable, and others overwrite it.
        if cookie_limit(cookie).is_some_and(|limit| max_file_locks(process.id) == Some(limit)) {
            return Cookie::Present;
        }
        let Some(mut environment) = Environment::of(process.id) else { return Cookie::Absent };
        if environment.is_empty() {
            if let Some(stat) = ProcessStat::read(process.id).filter(ProcessStat::is_in_exec) {
                return Cookie::Unknown { parent: stat.parent };
            }
            // The exec may have finished in the meantime.
            environment = Environment::of(process.id).unwrap_or(environment);
        }
        if environment.has(cookie) {
            return Cookie::Present;
        }
        if !environment.is_empty() {
            self.without_cookie.insert(process);
        }
        Cookie::Absent
    }
}

/// Marks every process that this one starts from now on, by encoding the cookie in `RLIMIT_LOCKS`. Linux doesn't
/// enforce that limit, and all descendants inherit it.
pub(crate) fn mark_descendants(cookie: &str) {
    let limits = getrlimit(Resource::Locks);
    let _ = setrlimit(Resource::Locks, Rlimit { current: cookie_limit(cookie), ..limits });
}

/// Derives the value of `RLIMIT_LOCKS` from a cookie.
fn cookie_limit(cookie: &str) -> Option<u64> {
    u64::from_str_radix(cookie.strip_prefix("LOCK_HELD_")?.get(..15)?, 16).ok()
}

/// Returns the pids of the guard's descendants, or all pids if the kernel can't list them.
fn possible_descendants(guard: Process) -> Vec<i32> {
    // The guard always has the keeper as a child.
    Some(descendants(guard.id)).filter(|pids| !pids.is_empty()).unwrap_or_else(|| all_pids().collect())
}

/// Returns the guard's descendants before the command is started: the keeper, and the children of a shell that replaced
/// itself with the guard.
pub(crate) fn inherited_children(guard: Process) -> Vec<Process> {
    let entries: Vec<_> = possible_descendants(guard).into_iter().filter_map(ProcessStat::read).collect();
    let mut descendants = with_descendants(HashSet::from([guard.id]), &entries);
    descendants.remove(&guard.id);
    let visible =
        entries.iter().map(|entry| entry.process).filter(|process| descendants.contains(&process.id));
    visible.chain(children(guard.id)).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;

    use anyhow::{Context, ensure};
    use test_cluster::{Scaled, eventually};

    use super::*;

    const TIMEOUT: Scaled = Scaled::from_secs(30);

    #[test]
    fn only_an_orphan_in_the_middle_of_an_exec_makes_a_scan_incomplete() {
        let script = r#"exec sh -c "$0" "$0""#;
        let start = |_| std::process::Command::new("sh").args(["-c", script, script]).spawn().unwrap();
        let children = [(); 4].map(start);
        let is_complete = |adopter: i32| {
            let mut tree = ProcessTree::new(Some("LOCK_HELD_OTHER=1".to_owned()));
            tree.scan_with(all_pids(), |parent| parent == adopter).is_complete
        };
        let waits_for_others = (0..20).any(|_| !is_complete(i32::MAX));
        let waits_for_orphans = eventually("a scan during an exec", TIMEOUT.get(), || {
            ensure!(!is_complete(getpid().as_raw_pid()), "the scan is complete");
            Ok(())
        });
        for mut child in children {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        assert!(!waits_for_others);
        waits_for_orphans.unwrap();
    }

    #[test]
    fn inherited_children_are_excluded() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let child_id = Process::of(Pid::from_child(&child)).unwrap();
        let own = Process::current().unwrap();
        let found = |guard, inherited: Vec<_>| {
            let mut tree = ProcessTree::new(None);
            tree.adopt(guard, inherited);
            tree.scan().alive
        };
        assert!(found(own, Vec::new()).contains(&child_id));
        assert!(!found(own, inherited_children(own)).contains(&child_id));
        // The pid of a dead guard has been reused, in this case by init, which is the parent of all orphans.
        assert!(found(Process { id: 1, start: u64::MAX }, Vec::new()).is_empty());
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn tracking_only_reads_the_descendants_of_the_guard() {
        let mut shell = std::process::Command::new("sh");
        let mut shell = shell.args(["-c", "(sleep 1000; :); :"]).process_group(0).spawn().unwrap();
        let mut tree = ProcessTree::new(Some("LOCK_HELD_OTHER=1".to_owned()));
        tree.adopt(Process::of(Pid::from_child(&shell)).unwrap(), []);
        let tracked = eventually("a subshell and its child", TIMEOUT.get(), || {
            tree.without_cookie.clear();
            tree.track();
            ensure!(tree.seen.len() == 2 && tree.without_cookie.len() <= 1, "{tree:?}");
            Ok(())
        });
        kill_process_group(Pid::from_child(&shell), Signal::KILL).unwrap();
        shell.wait().unwrap();
        tracked.unwrap();
    }

    #[test]
    fn process_group_with_a_reused_id_is_not_killed() {
        // The scan covers the whole machine, including other runs of this test.
        let name = format!("LOCK_HELD_TEST_{}", std::process::id());
        let start = |cookie| {
            let mut command = std::process::Command::new("sleep");
            let child = command.arg("1000").env(&name, cookie).process_group(0).spawn().unwrap();
            // `spawn` returns in the middle of the exec.
            let has_environment =
                || Environment::of(Pid::from_child(&child).as_raw_pid()).filter(|found| !found.is_empty());
            eventually("the exec to finish", TIMEOUT.get(), || {
                has_environment().context("it has no environment")
            })
            .unwrap();
            child
        };
        let mut unrelated = start("0");
        let mut member = start("1");
        for (child, is_ours) in [(&mut unrelated, false), (&mut member, true)] {
            let mut tree = ProcessTree::new(Some(format!("{name}=1")));
            // The command has exited, and another process has its pid.
            tree.command = Some((Process { id: Pid::from_child(child).as_raw_pid(), start: 0 }, true));
            assert_eq!(tree.group().is_some(), is_ours);
        }
        let mut tree = ProcessTree::new(Some(format!("{name}=1")));
        tree.command = Some((Process { id: Pid::from_child(&unrelated).as_raw_pid(), start: 0 }, true));
        tree.kill();
        assert!(unrelated.try_wait().unwrap().is_none(), "an unrelated process was killed");
        assert!(member.wait().unwrap().code().is_none(), "the process with the cookie must be killed");
        unrelated.kill().unwrap();
        unrelated.wait().unwrap();
    }
}
