//! The movers, which migrate the slot and can act on stale reads, and the drain, which frees unused copies.

use super::{Cluster, Marker, Plan, QueueEntry, ReadOrder, Safeguard, Slots, State, owner_name};
use crate::model::{NAMES, Steps, fault, step};

#[derive(Clone, Copy, Hash, PartialEq)]
pub(super) struct Mover {
    id: usize,
    aborts: bool,
    /// Whether this mover planned the migration and hasn't prepared it yet.
    may_prepare: bool,
    action: Action,
}

/// What a mover does next.
#[derive(Clone, Copy, Hash, PartialEq)]
enum Action {
    /// Reads the markers of the old and the new cluster, in any order.
    ReadMarkers([Option<Marker>; 2]),
    Prepare(Marker),
    /// Seals the old cluster. `listed` is set if the locks were listed too early.
    Seal {
        current: Marker,
        listed: Option<Option<QueueEntry>>,
    },
    ListLocksEarly(Marker),
    ListLocks,
    /// Reads the old cluster's marker again, because the list would be empty if the cluster had lost its data.
    Confirm(Option<QueueEntry>),
    Copy(Option<QueueEntry>),
    Open,
    /// Checks whether the new cluster still has copies.
    Drain,
    /// Checks whether the old cluster still has locks.
    CheckOldCluster,
    Clean(Marker),
    Cancel(Marker),
    Reopen(Marker),
    Clear,
}

const READ_MARKERS: Action = Action::ReadMarkers([None; 2]);

/// A process that frees a copy. After finding the copy, it reads the old cluster's locks and its marker.
#[derive(Clone, Copy, Hash, PartialEq)]
pub(super) struct Drain {
    at: usize,
    owner: usize,
    id: usize,
    reads: u8,
}

impl Slots {
    pub(super) fn mover(&self, state: &State, index: usize, steps: &mut Steps<'_, State>) {
        let name = ["mover 1", "mover 2"][index];
        let Some(mover) = state.movers[index] else { return self.start(state, index, name, steps) };
        let Plan { from, next: epoch } = state.plans[mover.id - 1];
        let clusters = [from, 1 - from];
        fault!(steps, "{name} is killed", |next| {
            next.movers[index] = None;
        });
        let Action::ReadMarkers(seen) = mover.action else {
            let describe = |next: &State| format!("{name} {}", describe(state, next, mover.action, clusters));
            return steps.add(describe, |next| {
                let mut mover = mover;
                let action = self.execute(next, &mut mover, clusters, epoch);
                next.movers[index] = action.map(|action| Mover { action, ..mover });
            });
        };
        for (which, at) in clusters.into_iter().enumerate().filter(|(which, _)| seen[*which].is_none()) {
            let marker = state.marker(at);
            steps.add(
                |_| format!("{name} reads {}: {}", NAMES[at], marker.describe()),
                |next| {
                    let mut seen = seen;
                    seen[which] = Some(marker);
                    let action = match seen {
                        [Some(old), Some(new)] => self.decide(mover, epoch, old, new),
                        _ => Some(Action::ReadMarkers(seen)),
                    };
                    next.movers[index] = action.map(|action| Mover { action, ..mover });
                },
            );
        }
    }

    /// Adds the steps in which a mover resumes the migration that the markers show, or plans a new one.
    fn start(&self, state: &State, index: usize, name: &str, steps: &mut Steps<'_, State>) {
        let markers = || state.clusters.iter().map(|cluster| cluster.marker);
        let sealed = markers().find_map(|marker| match marker {
            Marker::Sealed { id, .. } => Some(id),
            _ => None,
        });
        let prepared = markers().find_map(|marker| match marker {
            Marker::Preparing { id, .. } => Some(id),
            _ => None,
        });
        if let Some(id) = sealed.or(prepared) {
            let may_prepare = !self.follows(Safeguard::PreparedOnce);
            for aborts in [false, true].into_iter().filter(|aborts| !aborts || state.faults.aborts > 0) {
                let text = if aborts { "starts to abort" } else { "resumes" };
                steps.add_fault(
                    aborts,
                    |_| format!("{name} {text} migration {id}"),
                    |next| {
                        next.faults.aborts -= u8::from(aborts);
                        next.movers[index] = Some(Mover { id, aborts, may_prepare, action: READ_MARKERS });
                    },
                );
            }
        } else if markers().filter(|marker| marker.is_open()).count() == 1 && state.plans.len() < self.moves {
            let from = usize::from(state.marker(1).is_open());
            let next = markers().map(Marker::epoch).max().unwrap_or_default() + 1;
            let id = state.plans.len() + 1;
            let [old, new] = [NAMES[from], NAMES[1 - from]];
            step!(steps, "{name} plans migration {id} from {old} to {new}, to epoch {next}", |state| {
                state.plans.push(Plan { from, next });
                state.movers[index] =
                    Some(Mover { id, aborts: false, may_prepare: true, action: READ_MARKERS });
            });
        }
    }

    /// Executes the mover's action, and returns the next one.
    fn execute(
        &self,
        state: &mut State,
        mover: &mut Mover,
        [from, to]: [usize; 2],
        next: u8,
    ) -> Option<Action> {
        let id = mover.id;
        let preparing = Marker::Preparing { epoch: next, id };
        let holder = state.clusters[from].queue.first().map(|entry| QueueEntry { copy_of: None, ..*entry });
        Some(match mover.action {
            Action::ReadMarkers(_) => READ_MARKERS,
            Action::Prepare(current) => {
                if let (Marker::Cancelled { id, .. }, true) =
                    (current, self.follows(Safeguard::CopiesCleared))
                {
                    state.clusters[to].clear(id);
                }
                state.clusters[to].change_marker(current, preparing);
                mover.may_prepare = !self.follows(Safeguard::PreparedOnce);
                READ_MARKERS
            }
            Action::ListLocksEarly(current) => Action::Seal { current, listed: Some(holder) },
            Action::Seal { current, listed } => {
                let sealed = Marker::Sealed { epoch: current.epoch(), next, id };
                state.clusters[from].change_marker(current, sealed);
                listed.map_or(READ_MARKERS, Action::Copy)
            }
            Action::ListLocks if self.follows(Safeguard::ConfirmList) => Action::Confirm(holder),
            Action::ListLocks => Action::Copy(holder),
            Action::Confirm(found) if state.marker(from).is_sealed_for(id) => Action::Copy(found),
            Action::Confirm(_) => READ_MARKERS,
            Action::Copy(_)
                if state.marker(to) != preparing && self.follows(Safeguard::CopyWhilePreparing) =>
            {
                READ_MARKERS
            }
            Action::Copy(found) => {
                let cluster = &mut state.clusters[to];
                if let Some(entry) = found
                    && cluster.find(entry.owner).is_none()
                    && cluster.queue.len() < Cluster::CAPACITY
                {
                    let first = if self.read_order == ReadOrder::Atomic { cluster.queue.len() } else { 0 };
                    cluster.queue.insert(first, QueueEntry { copy_of: Some(id), ..entry });
                }
                Action::Open
            }
            Action::Open => {
                state.clusters[to].change_marker(preparing, Marker::Open { epoch: next });
                READ_MARKERS
            }
            Action::Drain if state.clusters[to].has_copies() && self.follows(Safeguard::CleanAfterDrain) => {
                READ_MARKERS
            }
            Action::Drain => Action::CheckOldCluster,
            Action::CheckOldCluster if holder.is_some() => READ_MARKERS,
            Action::CheckOldCluster => Action::Clean(state.marker(from)),
            Action::Clean(current) => {
                if current.is_sealed_for(id) && state.marker(from) == current {
                    state.was_moved = true;
                    state.clusters[from].marker = Marker::Moved { epoch: current.epoch() };
                }
                return None;
            }
            Action::Cancel(current) => {
                state.clusters[to].change_marker(current, Marker::Cancelled { epoch: next, id });
                READ_MARKERS
            }
            Action::Reopen(current) => {
                if current.is_sealed_for(id) || current.is_open() && current.epoch() < next {
                    let epoch = if self.follows(Safeguard::NewEpoch) { next + 1 } else { current.epoch() };
                    state.clusters[from].change_marker(current, Marker::Open { epoch });
                }
                if self.follows(Safeguard::CancelFirst) { Action::Clear } else { READ_MARKERS }
            }
            Action::Clear => {
                state.clusters[to].clear(id);
                return None;
            }
        })
    }

    /// Chooses the next action from the markers. Returns `None` if they don't match the migration.
    fn decide(&self, mover: Mover, next: u8, old: Marker, new: Marker) -> Option<Action> {
        let Mover { id, aborts, may_prepare, .. } = mover;
        let is_sealed = old.is_sealed_for(id);
        let is_open = old.is_open() && old.epoch() < next;
        let is_preparing = new == Marker::Preparing { epoch: next, id };
        let is_idle = matches!(new, Marker::Absent | Marker::Cancelled { .. } | Marker::Moved { .. });
        let can_prepare = is_idle && new.epoch() < next && is_open && may_prepare;
        // The slot was reopened after data loss, independently of this migration.
        let is_overtaken = old.is_open() && old.epoch() > next;
        let cancels_overtaken = self.follows(Safeguard::OvertakenCancelled);
        match new {
            _ if aborts && (is_preparing || can_prepare) => {
                let reopens = !self.follows(Safeguard::CancelFirst) && is_sealed;
                Some(if reopens { Action::Reopen(old) } else { Action::Cancel(new) })
            }
            _ if is_preparing && is_overtaken && cancels_overtaken => Some(Action::Cancel(new)),
            Marker::Cancelled { id: migration, .. } if migration == id => Some(Action::Reopen(old)),
            Marker::Open { epoch } if is_sealed && (epoch == next || epoch > next && cancels_overtaken) => {
                Some(Action::Drain)
            }
            _ if is_preparing && is_sealed => Some(Action::ListLocks),
            _ if is_preparing && is_open && !self.follows(Safeguard::ListAfterSeal) => {
                Some(Action::ListLocksEarly(old))
            }
            _ if is_preparing && is_open => Some(Action::Seal { current: old, listed: None }),
            _ if can_prepare => Some(Action::Prepare(new)),
            _ => None,
        }
    }

    /// Adds the steps of a drain, which finds a copy in an open slot, checks that its original is gone, and frees it.
    pub(super) fn drain(&self, state: &State, steps: &mut Steps<'_, State>) {
        let Some(drain) = state.drain else {
            for (at, cluster) in
                state.clusters.iter().enumerate().filter(|(_, cluster)| cluster.marker.is_open())
            {
                for QueueEntry { owner, copy_of, .. } in cluster.queue.iter().copied() {
                    let Some(id) = copy_of else { continue };
                    steps.add(
                        |_| format!("a drain finds the copy of {} on {}", owner_name(owner), NAMES[at]),
                        |next| next.drain = Some(Drain { at, owner, id, reads: 0 }),
                    );
                }
            }
            return;
        };
        let Drain { at, owner, id, reads } = drain;
        if reads < 2 {
            let reads_locks = (reads == 0) == self.follows(Safeguard::DrainReadsMarkerLast);
            let continues = if reads_locks {
                state.clusters[1 - at].find(owner).is_none()
            } else {
                state.marker(1 - at).is_sealed_for(id) || !self.follows(Safeguard::DrainWhenSealed)
            };
            let describe = |_: &State| match (reads, continues) {
                (0, _) => {
                    let other = NAMES[1 - at];
                    let outcome = if continues { "continues" } else { "stops" };
                    format!("the drain does its first read of {other}, and {outcome}")
                }
                (_, true) => {
                    "the drain does its second read, and concludes that the original is gone".to_owned()
                }
                (_, false) => "the drain does its second read, and stops".to_owned(),
            };
            steps.add(describe, |next| next.drain = continues.then_some(Drain { reads: reads + 1, ..drain }));
        } else {
            let found = state.clusters[at].find(owner).map(|entry| entry.copy_of);
            let frees = found.is_some_and(|migration| {
                migration == Some(id) || !self.follows(Safeguard::DrainSparesAdopted)
            });
            let text = if frees { "the drain deletes the copy" } else { "there is no such copy any more" };
            steps.add(
                |_| text.to_owned(),
                |next| {
                    next.drain = None;
                    if frees {
                        next.freed_adopted |= found == Some(None);
                        next.clusters[at].remove(owner);
                    }
                },
            );
        }
        step!(steps, "the drain stops", |next| {
            next.drain = None;
        });
    }
}

impl Cluster {
    fn change_marker(&mut self, from: Marker, to: Marker) {
        if self.marker == from {
            self.marker = to;
        }
    }

    /// Deletes the copies that a migration has left.
    fn clear(&mut self, id: usize) {
        self.queue.retain(|entry| entry.copy_of != Some(id));
    }
}

/// Describes a mover's action.
fn describe(before: &State, after: &State, action: Action, [from, to]: [usize; 2]) -> String {
    let changed = (0..2).find(|at| before.marker(*at) != after.marker(*at));
    let changed = changed.map_or_else(
        || "it changes nothing".to_owned(),
        |at| format!("{} is now {}", NAMES[at], after.marker(at).describe()),
    );
    let hold = |found: Option<&QueueEntry>| {
        found.map_or_else(
            || "no lock".to_owned(),
            |entry| format!("{} (token {})", owner_name(entry.owner), entry.display_token()),
        )
    };
    let [old, new] = [NAMES[from], NAMES[to]];
    match action {
        Action::ReadMarkers(_) => "reads the markers".to_owned(),
        Action::Prepare(_) => format!("prepares {new}: {changed}"),
        Action::Seal { .. } => format!("seals {old}: {changed}"),
        Action::ListLocksEarly(_) | Action::ListLocks => {
            format!("lists the locks on {old}: {}", hold(before.clusters[from].queue.first()))
        }
        Action::Confirm(_) => format!("reads {old} again: {}", before.marker(from).describe()),
        Action::Copy(found) if before.clusters == after.clusters => {
            format!("copies nothing to {new} ({})", hold(found.as_ref()))
        }
        Action::Copy(found) => format!("copies to {new}: {}", hold(found.as_ref())),
        Action::Open => format!("opens {new}: {changed}"),
        Action::Drain => format!("checks for copies on {new}"),
        Action::CheckOldCluster => format!("checks for locks left on {old}"),
        Action::Clean(_) => format!("cleans {old}: {changed}"),
        Action::Cancel(_) => format!("cancels the migration on {new}: {changed}"),
        Action::Reopen(_) => format!("reopens {old}: {changed}"),
        Action::Clear => format!("clears the copies on {new}"),
    }
}
