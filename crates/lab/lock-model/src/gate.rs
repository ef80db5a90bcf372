//! Models the gate of `lock-redis-common` on a primary with up to two replicas, whose roles change arbitrarily (G).
//!
//! The rules are those of `check_server.lua`. An overlap starts with a grant, so `A` stands for every holder, and `B`
//! only tries to acquire a lock that `A` holds.

use crate::{
    catalogue::{Entry, entry},
    model::{Model, Rules, Steps, fault, step},
};

const SERVERS: usize = 3;
/// The length of a term and of the margin. With a single tick, no lease would be shorter than the margin.
const TERM: u8 = 2;
const TTL: u8 = 3;

#[derive(Clone, Copy)]
struct Gate {
    replicas: u8,
    route: Route,
    /// The URL's `replicas=N`.
    minimum: u8,
    /// How often a server can be promoted, follow another server, restart or be flushed.
    faults: u8,
    without: Option<Rule>,
    hazard: Option<Hazard>,
}

/// How the clients find the primary.
#[derive(Clone, Copy, PartialEq)]
enum Route {
    /// One address, which can move to a server that has been promoted. Open connections stay where they are.
    Address,
    /// A majority of Sentinels, which moves in the same way. The minority can lead a client to any server.
    Sentinels,
    /// Each client's address can lead to any server.
    Stale,
}

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    Pause,
    Margin,
    Term,
    HalfOfReplicas,
    Resync,
    PartialSync,
    SyncInTerm,
    ShortLeases,
    Minimum,
    Report,
    Witness,
}

/// An event that only happens in the models that ask for it, because the gate doesn't always survive it.
#[derive(Clone, Copy, PartialEq)]
enum Hazard {
    /// `B` has a shorter TTL than `A`, and the server has no record of `A`'s.
    ShorterTtl,
    /// The address moves to an old primary that has not been demoted.
    AddressReturns,
    /// A replica that has diverged returns before the primary's term has lapsed. It always can with a minimum.
    QuickReturn,
    /// Other clients check an empty server before one reports that it had replicas.
    LateReport,
    /// A flush makes a primary forget its replicas. No client reconnects, so none reports them.
    Flush,
    /// An empty restart does that behind stale addresses. It always does with a minimum, and on the other routes.
    StaleRestart,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct State {
    servers: [Server; SERVERS],
    /// The server that the address or the majority of Sentinels leads to.
    target: usize,
    /// How much longer `A` considers the lock held.
    validity: u8,
    has_overlap: bool,
    faults: u8,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct Server {
    follows: Option<u8>,
    /// The rest of `A`'s lease. It is replicated.
    lease: u8,
    /// The highest number of replicas seen. It is replicated.
    replicas: u8,
    /// Whether that number was lost, and no client has reported that yet. It is replicated.
    awaits_report: bool,
    /// Whether a client has reported it. It is replicated, and never expires.
    is_unsure: bool,
    /// The rest of the term.
    term: u8,
    /// The rest of the pause, of which all but the last TTL is the margin. `None` until the first term.
    pause: Option<u8>,
    sample: Option<Sample>,
    /// The servers that have writes from another primary, and so need a sync. No other sync restarts the pause here.
    diverged: [bool; SERVERS],
    /// Whether there has been such a sync since the last check.
    has_synced: bool,
    /// Whether the server has been promoted, and can become the target. That ends once it has been the target, or
    /// when another server becomes a primary after clients have started to use this one.
    is_candidate: bool,
    /// Whether a client can have a connection.
    is_reachable: bool,
}

#[derive(Clone, Copy, Hash, PartialEq)]
struct Sample {
    /// The rest of the term that it would give.
    term: u8,
    acks: [bool; SERVERS],
    /// Whether the address or the Sentinels have led to this server since the sample was taken.
    has_witness: bool,
}

impl Sample {
    fn acks(self) -> u8 {
        self.acks.into_iter().map(u8::from).sum()
    }
}

impl State {
    fn tick(&mut self) {
        self.validity = self.validity.saturating_sub(1);
        for Server { lease, term, pause, sample, .. } in &mut self.servers {
            [lease, term].into_iter().chain(pause).for_each(|rest| *rest = rest.saturating_sub(1));
            *sample = sample.map(|old| Sample { term: old.term - 1, ..old }).filter(|new| new.term > 0);
        }
    }

    /// Gives `server` a new run ID or replication ID, which invalidates its term, its pause and its sample.
    fn change_role(&mut self, server: usize, follows: Option<u8>) -> &mut Server {
        self.faults += 1;
        for other in &mut self.servers {
            other.is_candidate &= follows.is_some() || other.pause.is_none() && other.sample.is_none();
        }
        let own = &mut self.servers[server];
        *own = Server { follows, term: 0, pause: None, sample: None, is_candidate: false, ..*own };
        (own.diverged, own.has_synced) = ([false; SERVERS], false);
        own
    }

    /// Notes that `server` has a write from `source`, which the other primaries lack.
    fn write(&mut self, server: usize, source: usize) {
        for (index, other) in self.servers.iter_mut().enumerate().filter(|(index, _)| *index != server) {
            other.diverged[server] = index != source && other.follows.is_none();
        }
    }
}

impl Gate {
    fn servers(self) -> impl Iterator<Item = u8> {
        0..=self.replicas
    }

    fn has(self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn allows(self, hazard: Hazard) -> bool {
        self.hazard == Some(hazard)
    }

    fn minimum(self) -> u8 {
        if self.has(Rule::Minimum) { self.minimum } else { 0 }
    }

    fn fault_steps(self, state: &State, server: usize, steps: &mut Steps<'_, State>) {
        let Server { follows, lease, .. } = state.servers[server];
        if follows.is_some() {
            fault!(steps, "server {server} is promoted", |next| {
                next.change_role(server, None).is_candidate =
                    self.route != Route::Stale && state.target != server;
            });
        }
        for primary in self.servers().filter(|primary| usize::from(*primary) != server) {
            fault!(steps, "server {server} follows server {primary}", |next| {
                next.change_role(server, Some(primary));
            });
            fault!(steps, "server {server} loads an old snapshot, and follows server {primary}", |next| {
                next.change_role(server, Some(primary)).lease = 0;
                next.servers[usize::from(primary)].diverged[server] &= self.has(Rule::PartialSync);
            });
        }
        // A server that doesn't forget its replicas sees all of them before a client checks it.
        let wipe = |own: &mut Server, forgets: bool| {
            (own.lease, own.is_unsure, own.replicas) = (0, false, if forgets { 0 } else { self.replicas });
        };
        let restarts = ["without data", "from a snapshot without the lock", "with all its data"];
        for (data, lease) in restarts.into_iter().zip([None, Some(0), Some(lease)]) {
            fault!(steps, "server {server} restarts as a primary, {data}", |next| {
                let own = next.change_role(server, None);
                own.is_reachable = self.route != Route::Address || state.target == server;
                own.lease = lease.unwrap_or(0);
                if lease.is_none() {
                    let forgets =
                        self.route != Route::Stale || self.minimum > 0 || self.allows(Hazard::StaleRestart);
                    wipe(own, forgets);
                    own.awaits_report = forgets && self.replicas > 0 && self.has(Rule::Report);
                }
            });
        }
        if follows.is_none() {
            fault!(steps, "server {server} is flushed", |next| {
                next.faults += 1;
                let own = &mut next.servers[server];
                (own.term, own.pause, own.has_synced) = (0, None, false);
                wipe(own, self.allows(Hazard::Flush));
            });
        }
    }

    fn route_steps(self, state: &State, server: usize, steps: &mut Steps<'_, State>) {
        let is_fault = !state.servers[server].is_candidate;
        let may_return = self.allows(Hazard::AddressReturns) && state.faults < self.faults;
        let is_other_primary = state.target != server && state.servers[server].follows.is_none();
        if !is_fault || may_return && is_other_primary {
            let route = if self.route == Route::Sentinels { "majority of Sentinels" } else { "address" };
            steps.add_fault(
                is_fault,
                |_| format!("the {route} moves to server {server}"),
                |next| {
                    (next.target, next.faults) = (server, state.faults + u8::from(is_fault));
                    let target = &mut next.servers[server];
                    (target.is_candidate, target.is_reachable) = (false, true);
                    target.sample.iter_mut().for_each(|sample| sample.has_witness = true);
                },
            );
        }
    }

    fn replica_steps(self, state: &State, replica: usize, source: usize, steps: &mut Steps<'_, State>) {
        let Server { lease, awaits_report, is_unsure, term, diverged, .. } = state.servers[source];
        if diverged[replica] && term > 0 && self.minimum == 0 && !self.allows(Hazard::QuickReturn) {
            return;
        }
        let verb = if diverged[replica] { "resyncs" } else { "catches up" };
        step!(steps, "server {replica} {verb} with server {source}, and acknowledges", |next| {
            next.write(replica, source);
            let source = &mut next.servers[source];
            source.has_synced |= diverged[replica];
            source.sample.iter_mut().for_each(|sample| sample.acks[replica] = true);
            source.replicas = source.replicas.max(1).max(source.sample.map_or(0, Sample::acks));
            let replicas = source.replicas;
            next.servers[replica] =
                Server { lease, replicas, awaits_report, is_unsure, ..next.servers[replica] };
        });
    }

    /// Runs the part of `check_server.lua` that all requests share.
    fn check(self, state: &mut State, server: usize) {
        state.write(server, server);
        let checked = &mut state.servers[server];
        let counts = checked.term == 0 || self.minimum() > 0 && self.has(Rule::SyncInTerm);
        if std::mem::take(&mut checked.has_synced) && counts && self.has(Rule::Resync) {
            (checked.term, checked.pause) = (0, None);
        }
        let has_had_replica = checked.is_unsure || self.route == Route::Sentinels;
        checked.replicas = checked.replicas.max(self.minimum()).max(has_had_replica.into());
        if checked.replicas == 0 || !self.has(Rule::Term) {
            self.renew_term(checked, TERM);
        }
    }

    fn renew_term(self, server: &mut Server, term: u8) {
        let margin = if server.replicas > 0 && self.has(Rule::Margin) { TERM } else { 0 };
        server.pause.get_or_insert(if self.has(Rule::Pause) { margin + TTL } else { 0 });
        (server.term, server.sample) = (server.term.max(term), None);
    }

    fn client_steps(self, state: &State, server: usize, steps: &mut Steps<'_, State>) {
        let mut checked = *state;
        self.check(&mut checked, server);
        let Server { lease, replicas, awaits_report, is_unsure, term, pause, sample, .. } =
            checked.servers[server];
        if awaits_report {
            step!(steps, "a client reports to server {server} that it has seen replicas", |next| {
                (next.servers[server].awaits_report, next.servers[server].is_unsure) = (false, true);
                self.check(next, server);
            });
            if !self.allows(Hazard::LateReport) {
                return;
            }
        }
        step!(steps, "a client checks server {server}", |next| *next = checked);
        if term < TERM {
            step!(steps, "a client gets a sample from server {server}", |next| {
                let has_witness = self.route == Route::Stale || state.target == server;
                *next = checked;
                next.servers[server].sample =
                    Some(Sample { term: TERM, acks: [false; SERVERS], has_witness });
            });
        }
        if let Some(sample) = sample {
            let (witness, needed) = match self.route {
                _ if !sample.has_witness && is_unsure && self.has(Rule::Witness) => ("no witness", u8::MAX),
                _ if !sample.has_witness => ("no witness", replicas),
                Route::Sentinels => ("the Sentinels", 0),
                _ => ("the address", if self.has(Rule::HalfOfReplicas) { replicas / 2 } else { 0 }),
            };
            let acks = sample.acks();
            if acks >= needed.max(self.minimum().div_ceil(2)) {
                step!(
                    steps,
                    "server {server} gets a term with {witness} and {acks} of {replicas} replicas",
                    |next| {
                        *next = checked;
                        self.renew_term(&mut next.servers[server], sample.term);
                    }
                );
            }
        }
        let Some(pause) = pause.filter(|_| term > 0) else { return };
        let is_long = lease >= pause.saturating_sub(TTL) || !self.has(Rule::ShortLeases);
        let (verb, succeeds) = match state.validity {
            0 => ("acquires", pause == 0),
            _ => ("renews", lease > 0 && is_long),
        };
        if succeeds {
            step!(steps, "A {verb} the lock on server {server}", |next| {
                *next = checked;
                (next.validity, next.servers[server].lease) = (TTL, TTL);
            });
        }
        let is_over = pause <= self.allows(Hazard::ShorterTtl).into();
        if state.validity > 0 && lease == 0 && is_over && !awaits_report {
            step!(steps, "B acquires the lock on server {server}", |next| next.has_overlap = true);
        }
    }
}

impl Model for Gate {
    type State = State;

    fn initial_state(&self) -> State {
        let is_reachable = self.route != Route::Address;
        let replica = Server { follows: Some(0), replicas: self.replicas, is_reachable, ..Server::default() };
        let primary = Server { follows: None, term: TERM, pause: Some(0), is_reachable: true, ..replica };
        State { servers: [primary, replica, replica], ..State::default() }
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        step!(steps, "time passes", State::tick);
        for server in self.servers().map(usize::from) {
            if state.faults < self.faults {
                self.fault_steps(state, server, steps);
            }
            self.route_steps(state, server, steps);
            match state.servers[server] {
                Server { follows: Some(source), .. } => {
                    self.replica_steps(state, server, source.into(), steps)
                }
                Server { is_reachable: true, .. } => self.client_steps(state, server, steps),
                _ => {}
            }
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| !state.has_overlap);
        rules.sometimes("the last server grants the lock after a fault", |gate, state| {
            let Server { lease, term, pause, .. } = state.servers[usize::from(gate.replicas)];
            state.faults > 0 && lease == TTL && term > 0 && pause == Some(0)
        });
    }
}

pub(crate) fn entries() -> Vec<Entry> {
    use Hazard::{AddressReturns, Flush, LateReport, QuickReturn, ShorterTtl, StaleRestart};
    use Route::{Address, Sentinels, Stale};

    let gate =
        |replicas, route, faults| Gate { replicas, route, minimum: 0, faults, without: None, hazard: None };
    let without = |rule, gate| Gate { without: Some(rule), ..gate };
    let with = |hazard, gate| Gate { hazard: Some(hazard), ..gate };
    let unreported = |gate| with(Flush, without(Rule::Report, gate));
    let strict = |minimum, faults| Gate { minimum, ..gate(minimum, Stale, faults) };
    let breaks = |id, title, gate: Gate| entry(id, title).violates(&["no two holders"], gate);
    let control = |id, title, rule, gate| breaks(id, title, without(rule, gate));
    vec![
        entry("G1", "the gate on a single server, with 6 faults").holds(gate(0, Address, 6)),
        entry("G2", "one replica and one address, with 6 faults").holds(gate(1, Address, 6)),
        entry("G3", "two replicas and one address, with 3 faults").holds(gate(2, Address, 3)).slow(),
        entry("G4", "one replica and Sentinels, with 6 faults").holds(unreported(gate(1, Sentinels, 6))),
        entry("G5", "two replicas and Sentinels, with 2 faults").holds(gate(2, Sentinels, 2)).slow(),
        entry("G6", "two replicas and stale addresses, with 3 faults").holds(gate(2, Stale, 3)).slow(),
        entry("G7", "stale addresses and replicas=1, with 6 faults").holds(unreported(strict(1, 6))),
        entry("G8", "stale addresses and replicas=2, with 3 faults").holds(unreported(strict(2, 3))).slow(),
        control("G9", "there is no pause", Rule::Pause, gate(0, Address, 1)),
        control("G10", "the pause has no margin", Rule::Margin, gate(1, Address, 1)),
        control("G11", "a primary needs no term", Rule::Term, gate(1, Address, 1)),
        control("G12", "an address is enough for a term", Rule::HalfOfReplicas, gate(2, Stale, 1)),
        control("G13", "a sync doesn't restart the pause", Rule::Resync, gate(1, Address, 2)),
        control("G14", "short leases are renewed in the margin", Rule::ShortLeases, gate(1, Address, 1)),
        control("G15", "one replica and stale addresses, without a minimum", Rule::Minimum, strict(1, 1)),
        breaks("G16", "TTLs differ after a total loss", with(ShorterTtl, gate(0, Address, 1))),
        breaks("G17", "the address returns to an old primary", with(AddressReturns, gate(1, Address, 2))),
        control("G18", "no client reports forgotten replicas", Rule::Report, gate(1, Address, 2)),
        control("G19", "a term needs no witness after a report", Rule::Witness, gate(2, Sentinels, 2)).slow(),
        breaks("G20", "a replica returns within the term", with(QuickReturn, gate(1, Sentinels, 2))),
        control("G21", "a partial sync doesn't count", Rule::PartialSync, gate(1, Address, 2)),
        control("G22", "a minimum ignores syncs in the term", Rule::SyncInTerm, strict(2, 3)).slow(),
        breaks("G23", "forgotten replicas are reported late", with(LateReport, gate(1, Address, 2))),
        breaks("G24", "a flushed primary forgets a replica", with(Flush, gate(2, Sentinels, 2))).slow(),
        breaks("G25", "a stale address leads to an empty server", with(StaleRestart, gate(2, Stale, 1))),
    ]
}
