//! A slot that moves between two clusters while a key of it is held and awaited (S).
//!
//! There is no clock: a lease may end at any time at which nobody believes in it. A client believes by virtue of its
//! place on one cluster, or, while it does not know whether its adoption was executed, of both. What movers and clients
//! read may be as old as you like when they act on it: each read and each change is a step of its own.

mod clients;
mod entries;
mod movers;

pub(crate) use self::entries::entries;

use self::{
    clients::Client,
    movers::{Drain, Mover},
};
use crate::model::{Model, NAMES, Rules, Steps, fault};

/// A rule of the protocol. Without it, the protocol fails.
#[derive(Clone, Copy, PartialEq)]
enum Part {
    /// The servers compare the epoch that a request names with that of the marker; that it is open is not enough.
    Epochs,
    /// Who becomes first in a queue holds only if the same look shows the slot open.
    MarkerInLook,
    /// A copy can be adopted only once the slot is open on the new cluster.
    AdoptionWhenOpen,
    /// While its adoption is unknown, a client believes no longer than both leases last.
    BothLeases,
    /// A copy is freed only while the old cluster is sealed for the move.
    DrainWhenSealed,
    /// Who drains reads the marker of the old cluster after its holds.
    DrainReadsMarkerLast,
    /// A copy is freed only if it was not adopted.
    DrainSparesAdopted,
    /// Holds are copied only while the new cluster prepares.
    CopyWhilePreparing,
    /// Holds are listed after the old cluster was sealed.
    CensusAfterSeal,
    /// Who listed the holds reads the marker of the old cluster again before it goes on.
    ConfirmedCensus,
    /// A move whose slot was opened in a later epoch without it is ended by whoever finds it.
    OvertakenCancelled,
    /// To give up a move, it is cancelled on the new cluster before the old one is opened again.
    CancelFirst,
    /// What a cancelled move has left is cleared before the next.
    CopiesCleared,
    /// Only who planned a move prepares it, and only once.
    PreparedOnce,
    /// The old cluster is cleaned only when no copy waits for its drain.
    CleanAfterDrain,
    /// Who opens a slot again after a loss of data first cancels what is being prepared elsewhere.
    ReopenLast,
    /// A slot that is opened again on a cluster gets an epoch that it never had.
    NewEpoch,
}

/// How a client that stands in a queue learns that it is the first of a slot that is open.
#[derive(Clone, Copy, PartialEq)]
enum Looks {
    /// By one look at both; and its request is refused where the slot is not open.
    AtBoth,
    /// By two looks. Its request was sent after it had seen the slot open, and is executed whatever the marker says;
    /// copies go before all who stand in the queue.
    QueueThenMarker,
    /// The same, the other way round.
    MarkerThenQueue,
}

#[derive(Clone, Copy)]
struct Slots {
    leaves_out: Option<Part>,
    looks: Looks,
    /// How many moves are planned, at most.
    moves: usize,
    /// How many movers there are.
    movers: usize,
    faults: Faults,
}

/// How often each may happen, still.
#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct Faults {
    /// A move is given up.
    aborts: u8,
    /// A reply is lost.
    losses: u8,
    /// A cluster restarts without its data.
    wipes: u8,
    /// A cluster restarts with older data.
    restores: u8,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Marker {
    #[default]
    Absent,
    Open {
        epoch: u8,
    },
    Sealed {
        epoch: u8,
        next: u8,
        id: usize,
    },
    Preparing {
        epoch: u8,
        id: usize,
    },
    Cancelled {
        epoch: u8,
        id: usize,
    },
    Moved {
        epoch: u8,
    },
}

#[derive(Clone, Copy, Hash, PartialEq)]
struct Place {
    owner: usize,
    token: u8,
    /// The move that made this copy, until it is adopted.
    copy_of: Option<usize>,
}

#[derive(Clone, Default, Hash, PartialEq)]
struct Cluster {
    marker: Marker,
    /// The first may hold.
    queue: Vec<Place>,
    counter: u8,
}

/// A move that was planned.
#[derive(Clone, Copy, Hash, PartialEq)]
struct Plan {
    from: usize,
    next: u8,
}

#[derive(Clone, Default, Hash, PartialEq)]
struct State {
    clusters: [Cluster; 2],
    /// The ids of moves are their places here, from 1 on.
    plans: Vec<Plan>,
    movers: [Option<Mover>; 2],
    drain: Option<Drain>,
    clients: [Client; 2],
    /// An adoption whose client has given up: the owner, the cluster, the epoch.
    late_adoption: Option<(usize, usize, u8)>,
    /// What a cluster was like when its disk was copied.
    snapshot: Option<(usize, Cluster)>,
    faults: Faults,
    /// The largest token of a hold so far.
    newest: u8,
    token_went_back: bool,
    freed_adopted: bool,
    was_moved: bool,
}

impl Marker {
    fn epoch(self) -> u8 {
        match self {
            Self::Absent => 0,
            Self::Open { epoch }
            | Self::Sealed { epoch, .. }
            | Self::Preparing { epoch, .. }
            | Self::Cancelled { epoch, .. }
            | Self::Moved { epoch } => epoch,
        }
    }

    fn is_open(self) -> bool {
        matches!(self, Self::Open { .. })
    }

    fn is_sealed_for(self, id: usize) -> bool {
        matches!(self, Self::Sealed { id: of, .. } if of == id)
    }

    fn tell(self) -> String {
        match self {
            Self::Absent => "no marker".to_owned(),
            Self::Open { epoch } => format!("open {epoch}"),
            Self::Sealed { epoch, next, id } => format!("sealed {epoch} for move {id} to epoch {next}"),
            Self::Preparing { epoch, id } => format!("preparing {epoch} for move {id}"),
            Self::Cancelled { epoch, id } => format!("cancelled {epoch} of move {id}"),
            Self::Moved { epoch } => format!("moved {epoch}"),
        }
    }
}

impl Place {
    fn tell_token(self) -> String {
        format!("{}.{}", self.token / 8, self.token % 8)
    }
}

impl Cluster {
    const ROOM: usize = 3;

    fn find(&self, owner: usize) -> Option<&Place> {
        self.queue.iter().find(|place| place.owner == owner)
    }

    fn is_first(&self, owner: usize) -> bool {
        self.queue.first().is_some_and(|first| first.owner == owner)
    }

    fn remove(&mut self, owner: usize) {
        self.queue.retain(|place| place.owner != owner);
    }

    fn has_copies(&self) -> bool {
        self.queue.iter().any(|place| place.copy_of.is_some())
    }
}

fn whose(owner: usize) -> String {
    format!("client {}'s attempt {}", owner / 8 + 1, owner % 8)
}

impl State {
    fn marker(&self, at: usize) -> Marker {
        self.clusters[at].marker
    }

    fn is_believed(&self, at: usize, owner: usize, model: &Slots) -> bool {
        self.clients.iter().any(|client| client.relies_on(at, owner, model))
    }

    fn is_at_rest(&self) -> bool {
        let open = self.clusters.iter().filter(|cluster| cluster.marker.is_open()).count();
        let is_moving = |cluster: &Cluster| match cluster.marker {
            Marker::Sealed { .. } | Marker::Preparing { .. } => true,
            // What a cancelled move has left is cleared when it matters.
            _ => cluster.marker.is_open() && cluster.has_copies(),
        };
        open == 1 && !self.clusters.iter().any(is_moving)
    }
}

impl Slots {
    fn heeds(&self, part: Part) -> bool {
        self.leaves_out != Some(part)
    }

    /// What happens at a cluster without clients and movers.
    fn cluster(&self, state: &State, at: usize, steps: &mut Steps<'_, State>) {
        let (cluster, other, name) = (&state.clusters[at], &state.clusters[1 - at], NAMES[at]);
        let was_wiped = self.faults.wipes > state.faults.wipes;
        for place in &cluster.queue {
            let owner = place.owner;
            let remove = |next: &mut State| next.clusters[at].remove(owner);
            if place.copy_of.is_none() {
                // Its lease ends, or its owner deletes it.
                let is_awaited = state.clients.iter().any(|client| client.waits(at, owner));
                if !is_awaited && !state.is_believed(at, owner, self) {
                    let token = || place.tell_token();
                    steps.add(
                        |_| format!("the entry of {} (token {}) on {name} ends", whose(owner), token()),
                        remove,
                    );
                }
            } else if other.marker == Marker::Absent && was_wiped && !state.is_believed(1 - at, owner, self) {
                // The longest TTL has passed since the data of its original was lost.
                steps.add(
                    |_| {
                        let whose = whose(owner);
                        format!("when its lease is over, an operator frees the copy of {whose} on {name}")
                    },
                    remove,
                );
            }
        }
        if state.faults.wipes > 0 && cluster.marker != Marker::Absent {
            fault!(steps, "{name} restarts, and has lost its data", |next| {
                (next.faults.wipes, next.clusters[at]) = (state.faults.wipes - 1, Cluster::default());
            });
        }
        if state.faults.restores > 0 && state.snapshot.is_none() {
            fault!(steps, "the disk of {name} is copied", |next| {
                next.snapshot = Some((at, cluster.clone()));
            });
        }
        // The operator waits for the longest TTL: nobody believes any more, and nothing is left anywhere else.
        let is_over = !state.clients.iter().any(Client::believes);
        if cluster.marker != Marker::Absent || !was_wiped || !is_over || other.marker.is_open() {
            return;
        }
        if let (Marker::Preparing { epoch, id }, true) = (other.marker, self.heeds(Part::ReopenLast)) {
            let (marker, place) = (Marker::Cancelled { epoch, id }, NAMES[1 - at]);
            return steps.add(
                |_| {
                    let says = marker.tell();
                    format!("when every lease is over, an operator cancels the move: {place} says: {says}")
                },
                |next| next.clusters[1 - at].marker = marker,
            );
        }
        let planned = state.plans.iter().map(|plan| plan.next).max().unwrap_or_default();
        let last = planned.max(cluster.marker.epoch()).max(other.marker.epoch());
        let marker = Marker::Open { epoch: last + u8::from(self.heeds(Part::NewEpoch)) };
        steps.add(
            |_| format!("when every lease is over, an operator reopens {name}: {}", marker.tell()),
            |next| next.clusters[at].marker = marker,
        );
    }
}

impl Model for Slots {
    type State = State;

    fn first(&self) -> State {
        let open = Cluster { marker: Marker::Open { epoch: 0 }, ..Cluster::default() };
        let clusters = [open, Cluster::default()];
        State { clusters, clients: [0, 1].map(Client::new), faults: self.faults, ..State::default() }
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        (0..2).for_each(|index| self.client(state, index, steps));
        (0..self.movers).for_each(|index| self.mover(state, index, steps));
        self.drain(state, steps);
        (0..2).for_each(|at| self.cluster(state, at, steps));
        if let Some((owner, at, epoch)) = state.late_adoption {
            steps.add(
                |next| {
                    let is_adopted = state.clusters != next.clusters;
                    let effect = if is_adopted { "it gets a lease" } else { "it does nothing" };
                    let (whose, at) = (whose(owner), NAMES[at]);
                    format!("the adoption that {whose} no longer waits for reaches {at}: {effect}")
                },
                |next| {
                    next.late_adoption = None;
                    self.adopt(next, owner, at, epoch);
                },
            );
        }
        if let Some((at, old)) = state.snapshot.as_ref().filter(|_| state.faults.restores > 0) {
            steps.add_fault(
                true,
                |_| format!("{} restarts with the copy of its disk: {}", NAMES[*at], old.marker.tell()),
                |next| {
                    next.faults.restores -= 1;
                    (next.snapshot, next.clusters[*at]) = (None, old.clone());
                },
            );
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| !state.clients.iter().all(Client::believes));
        rules.always("tokens increase", |_, state| !state.token_went_back);
        rules.always("no adopted hold is freed", |_, state| !state.freed_adopted);
        rules.sometimes("a hold is adopted", |_, state| {
            state.clients.iter().any(Client::holds_away_from_its_origin)
        });
        rules.sometimes("a move is done", |_, state| state.was_moved && state.is_at_rest());
        rules.sometimes("the last move is done", |model, state| {
            let last = state.plans.get(model.moves - 1).map(|plan| Marker::Open { epoch: plan.next });
            state.is_at_rest() && state.clusters.iter().any(|cluster| Some(cluster.marker) == last)
        });
        rules.sometimes("a move is given up", |model, state| {
            let is_cancelled = |cluster: &Cluster| matches!(cluster.marker, Marker::Cancelled { .. });
            model.faults.aborts == 0 || state.is_at_rest() && state.clusters.iter().any(is_cancelled)
        });
        rules.reachable("no key is stuck", |_, state| {
            let is_free = |cluster: &Cluster| !cluster.marker.is_open() || cluster.queue.is_empty();
            state.is_at_rest() && state.clusters.iter().all(is_free)
        });
    }
}
