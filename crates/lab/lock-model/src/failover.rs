//! Models the failover mode of `lock-setnx` on three Redis servers whose roles change arbitrarily (F).
//!
//! Clients use any server that is a primary. An overlap starts with a grant, so only `A` needs to renew.

use crate::{
    catalogue::{Entry, entry},
    model::{Model, NAMES, Rules, Steps, fault, step},
};

const SERVERS: usize = 3;
const TTL: u8 = 2;

#[derive(Clone, Copy)]
struct Failover {
    /// How often a server can be promoted, follow another server or restart.
    changes: u8,
    mistake: Option<Mistake>,
}

#[derive(Clone, Copy, PartialEq)]
enum Mistake {
    UnconfirmedRenewal,
    UnconfirmedGrant,
    IgnoredAge,
    /// The client counts the acknowledgments with one command, and lists the replicas with the next.
    LateList,
    /// The server keeps its replicas' connections when it is promoted.
    KeptReplicas,
    /// The server overstates the age of a new link, as Redis does if it stalls while the replica connects.
    OverstatedAge,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct State {
    servers: [Server; SERVERS],
    clients: [Client; 2],
    changes: u8,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct Server {
    is_replica: bool,
    /// The holder, and the rest of its lease.
    lock: Option<(usize, u8)>,
    /// The replication links that this server lists, by replica.
    links: [Option<Link>; SERVERS],
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct Link {
    age: u8,
    /// Whether the replica has left without this server noticing.
    is_half_open: bool,
    /// For each client, whether the link was one TTL old when its request was sent.
    was_old: [bool; 2],
    /// For each client, whether the replica has acknowledged its request.
    has_acked: [bool; 2],
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct Client {
    validity: u8,
    request: Option<Request>,
}

/// An acquire or a renewal that a primary has executed.
#[derive(Clone, Copy, Hash, PartialEq)]
struct Request {
    server: usize,
    /// The rest of the lease that it would give.
    validity: u8,
    counted_acks: usize,
}

impl State {
    fn links(&mut self) -> impl Iterator<Item = &mut Link> {
        self.servers.iter_mut().flat_map(|server| server.links.iter_mut().flatten())
    }

    fn tick(&mut self) {
        self.links().for_each(|link| link.age = TTL.min(link.age + 1));
        for server in &mut self.servers {
            server.lock = server.lock.map(|(holder, rest)| (holder, rest - 1)).filter(|(_, rest)| *rest > 0);
        }
        for client in 0..2 {
            let Client { validity, request } = &mut self.clients[client];
            let is_lost = *validity == 1;
            *validity = validity.saturating_sub(1);
            match request {
                Some(request) if request.validity > 1 && !is_lost => request.validity -= 1,
                _ => self.end_request(client),
            }
        }
    }

    fn end_request(&mut self, client: usize) {
        self.clients[client].request = None;
        self.links().for_each(|link| (link.was_old[client], link.has_acked[client]) = (false, false));
    }

    fn change_role(&mut self, server: usize, is_replica: bool) {
        self.changes += 1;
        self.servers[server].is_replica = is_replica;
        for link in self.servers.iter_mut().filter_map(|primary| primary.links[server].as_mut()) {
            link.is_half_open = true;
        }
    }
}

impl Failover {
    fn role_steps(self, state: &State, server: usize, steps: &mut Steps<'_, State>) {
        if state.servers[server].is_replica {
            fault!(steps, "server {server} is promoted", |next| {
                next.change_role(server, false);
                if self.mistake != Some(Mistake::KeptReplicas) {
                    next.servers[server].links = Default::default();
                }
            });
        }
        for primary in (0..SERVERS).filter(|primary| *primary != server) {
            fault!(steps, "server {server} follows server {primary}", |next| {
                next.change_role(server, true);
                next.servers[server].lock = state.servers[primary].lock;
                let age = u8::from(self.mistake == Some(Mistake::OverstatedAge));
                next.servers[primary].links[server] = Some(Link { age, ..Link::default() });
            });
        }
        fault!(steps, "server {server} restarts as an empty primary", |next| {
            next.change_role(server, false);
            next.servers[server] = Server::default();
        });
    }

    fn link_steps(state: &State, primary: usize, replica: usize, steps: &mut Steps<'_, State>) {
        let Some(link) = state.servers[primary].links[replica] else { return };
        if link.is_half_open {
            return step!(steps, "server {primary} notices that server {replica} has left", |next| {
                next.servers[primary].links[replica] = None;
            });
        }
        step!(steps, "server {replica} catches up with server {primary}, and acknowledges", |next| {
            let has_acked =
                state.clients.map(|client| client.request.is_some_and(|sent| sent.server == primary));
            next.servers[replica].lock = state.servers[primary].lock;
            next.servers[primary].links[replica] = Some(Link { has_acked, ..link });
        });
    }

    fn request_steps(state: &State, client: usize, server: usize, steps: &mut Steps<'_, State>) {
        let name = NAMES[client];
        let is_own = state.servers[server].lock.map(|(holder, _)| holder == client);
        let (verb, succeeds) = match state.clients[client].validity {
            0 => ("acquire", is_own != Some(false)),
            _ => ("renewal", is_own == Some(true) && client == 0),
        };
        if succeeds && !state.servers[server].is_replica {
            step!(steps, "server {server} executes {name}'s {verb}", |next| {
                next.end_request(client);
                next.clients[client].request = Some(Request { server, validity: TTL, counted_acks: 0 });
                next.servers[server].lock = Some((client, TTL));
                for link in next.servers[server].links.iter_mut().flatten() {
                    link.was_old[client] = link.age == TTL;
                }
            });
        }
    }

    fn confirmation_steps(self, state: &State, client: usize, steps: &mut Steps<'_, State>) {
        let name = NAMES[client];
        let Client { validity, request: Some(request) } = state.clients[client] else { return };
        let Server { is_replica: false, links, .. } = state.servers[request.server] else { return };
        let links = || links.iter().flatten();
        let acks = links().filter(|link| link.has_acked[client]).count();
        let old = links().filter(|link| link.was_old[client]).count();
        let young = links().count() - old;
        if self.mistake == Some(Mistake::LateList) {
            step!(steps, "{name}'s WAIT returns {acks}", |next| {
                next.clients[client].request = Some(Request { counted_acks: acks, ..request });
            });
        }
        let counts = match self.mistake {
            mistake if validity > 0 => acks > 0 || mistake == Some(Mistake::UnconfirmedRenewal),
            Some(Mistake::UnconfirmedGrant) => old > 0,
            Some(Mistake::IgnoredAge) => acks > 0,
            Some(Mistake::LateList) => old > 0 && request.counted_acks > young,
            _ => acks > young,
        };
        if counts {
            step!(steps, "{name} sees {old} old and {young} young replicas, and holds the lock", |next| {
                next.clients[client].validity = request.validity;
                next.end_request(client);
            });
        }
    }
}

impl Model for Failover {
    type State = State;

    fn initial_state(&self) -> State {
        let link = Some(Link { age: TTL, ..Link::default() });
        let primary = Server { links: [None, link, link], ..Server::default() };
        let replica = Server { is_replica: true, ..Server::default() };
        State { servers: [primary, replica, replica], ..State::default() }
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        step!(steps, "time passes", State::tick);
        for server in 0..SERVERS {
            if state.changes < self.changes {
                self.role_steps(state, server, steps);
            }
            (0..SERVERS).for_each(|replica| Self::link_steps(state, server, replica, steps));
            (0..2).for_each(|client| Self::request_steps(state, client, server, steps));
        }
        (0..2).for_each(|client| self.confirmation_steps(state, client, steps));
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| state.clients.iter().any(|client| client.validity == 0));
        rules.sometimes("a promoted replica grants the lock", |_, state| {
            let is_old_replica =
                state.servers[1].links[0].is_some_and(|link| link.age == TTL && !link.is_half_open);
            is_old_replica && state.clients[1].validity == TTL
        });
    }
}

pub(crate) fn entries() -> Vec<Entry> {
    let correct = |changes| Failover { changes, mistake: None };
    let with = |mistake, changes| Failover { changes, mistake: Some(mistake) };
    let holders = &["no two holders"];
    vec![
        entry("F1", "failover mode, with 3 changes of roles").holds(correct(3)),
        entry("F2", "the same, with 4 changes").holds(correct(4)).slow(),
        entry("F3", "a renewal counts without an acknowledgment")
            .violates(holders, with(Mistake::UnconfirmedRenewal, 2)),
        entry("F4", "a grant counts without an acknowledgment")
            .violates(holders, with(Mistake::UnconfirmedGrant, 2)),
        entry("F5", "a grant counts whatever the age of the replica")
            .violates(holders, with(Mistake::IgnoredAge, 2)),
        entry("F6", "the replicas are listed after their acknowledgments were counted")
            .violates(holders, with(Mistake::LateList, 4))
            .slow(),
        entry("F7", "a promoted server keeps the connections of its replicas")
            .violates(holders, with(Mistake::KeptReplicas, 4))
            .slow(),
        entry("F8", "a server overstates how long a replica has been connected")
            .violates(holders, with(Mistake::OverstatedAge, 2)),
    ]
}
