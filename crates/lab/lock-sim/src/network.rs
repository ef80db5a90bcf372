//! The network between the processes and the servers.
//!
//! Bytes of one connection arrive in their order, as TCP has it. What was sent arrives also after its sender has closed
//! the connection, or has gone, unless the connection was reset. A link that is cut keeps all bytes until it is whole
//! again, as TCP does by sending again. A reset ends what a client hears, or the answers that follow would be taken for
//! those of other requests.

pub(crate) mod faults;
pub(crate) mod connection;

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    task::Waker,
};

use self::connection::{
    Connection, Packet,
    Way::{self, ToClient, ToServer},
};
use crate::{
    claims::Claims,
    events::{self, Source},
    evictions::Evictions,
    host::Host,
    keys,
    redis::reply::{self, take_command},
    reservations::HandedOn,
    rng::Dice,
    trace,
};

thread_local! {
    static NETWORK: RefCell<Network> = RefCell::default();
}

/// A command as a server executed it.
#[cfg(test)]
#[derive(Debug)]
pub(crate) struct Executed {
    pub(crate) at: u64,
    pub(crate) client: usize,
    pub(crate) words: Vec<reply::Bytes>,
    pub(crate) reply: reply::Reply,
}

#[derive(Debug, Default)]
pub(crate) struct Network {
    /// Microseconds since the beginning.
    pub(crate) now: u64,
    seed: u64,
    /// The TTL of each process, in milliseconds.
    pub(crate) ttls: Vec<u64>,
    /// The longest request timeout, in milliseconds.
    pub(crate) request_timeout: u64,
    pub(crate) connections: Vec<Connection>,
    /// The connections that may still carry something.
    active: Vec<usize>,
    pub(crate) hosts: Vec<Host>,
    /// How many of the servers have faults: the first ones.
    pub(crate) weak: usize,
    /// For each process, until when a thread of it has last stood still.
    pub(crate) stood: Vec<u64>,
    /// When bytes of a connection last began to vanish.
    pub(crate) last_loss: u64,
    /// For each process and server, until when each way is cut.
    pub(crate) cuts: Vec<Vec<[u64; 2]>>,
    /// How long a packet takes at most.
    pub(crate) latency: u64,
    /// One in how many requests has a fault of its connection (0: none), and how long that lasts at most.
    pub(crate) faulty: (u64, u64),
    /// The connections whose last request has such a fault.
    doomed: Vec<usize>,
    /// A process whose sockets the system has closed: what it still writes goes nowhere.
    pub(crate) killed: Option<usize>,
    /// The processes that were killed in this round.
    pub(crate) dead: Vec<usize>,
    pub(crate) claims: Claims,
    /// The process that evicts holders.
    pub(crate) operator: Option<usize>,
    pub(crate) evictions: Evictions,
    /// For each notice of a turn, the connection whose request has last caused it.
    pub(crate) turns: BTreeMap<Vec<u8>, usize>,
    pub(crate) handed_on: HandedOn,
    /// When each hold began, and its token.
    pub(crate) granted: Vec<(u64, u64)>,
    /// The connections that a machine had when it went down.
    orphaned: Vec<usize>,
    #[cfg(test)]
    /// All that the first server executed, if somebody wants to know.
    pub(crate) executed: Option<Vec<Executed>>,
}

/// Lends the network, which knows no lock and no runtime.
pub(crate) fn with<T>(act: impl FnOnce(&mut Network) -> T) -> T {
    NETWORK.with_borrow_mut(act)
}

/// Lets everything arrive that is due by `until`.
pub(crate) fn run(until: u64) {
    // A task that is woken may own a connection, and end with it.
    let woken = with(|network| network.run(until));
    woken.into_iter().for_each(Waker::wake);
}

impl Network {
    pub(crate) fn new(seed: u64, processes: usize, hosts: Vec<Host>) -> Self {
        let (cuts, stood) = (vec![vec![[0; 2]; hosts.len()]; processes], vec![0; processes]);
        Self { seed, cuts, stood, hosts, latency: 2000, ..Self::default() }
    }

    pub(crate) fn connect(&mut self, process: usize, server: usize) -> usize {
        let number = self.connections.len();
        let is_alike = |other: &&Connection| (other.process, other.server) == (process, server);
        let alike = self.connections.iter().filter(is_alike).count();
        // What happens to it does not depend on what happens to others, so that events can be left out.
        let dice = Dice::new(self.seed ^ (process << 40 | server << 32 | alike) as u64).fork();
        self.connections.push(Connection { process, server, dice, ..Connection::default() });
        self.send(number, ToServer, Packet::Hello);
        number
    }

    /// Sends what a client writes. Now and then the request has a fault.
    pub(crate) fn write(&mut self, number: usize, data: &[u8]) {
        if self.killed == Some(self.connections[number].process) {
            return;
        }
        self.send(number, ToServer, Packet::Data(data.to_vec()));
        let (odds, _) = self.faulty;
        if odds > 0
            && self.connections[number].dice.one_in(odds)
            && events::happens(Source::Requests(number as u32))
        {
            self.doomed.push(number);
        }
    }

    pub(crate) fn leave(&mut self, number: usize) {
        if !self.connections[number].is_left {
            self.connections[number].is_left = true;
            self.send(number, ToServer, Packet::End);
        }
    }

    fn send(&mut self, number: usize, way: Way, packet: Packet) {
        let connection = &mut self.connections[number];
        if self.now < connection.vanish_until {
            return;
        }
        let earliest = self.now + 50 + connection.dice.skewed(self.latency);
        let queue = &mut connection.ways[way as usize];
        let at = queue.back().map_or(earliest, |(last, _)| earliest.max(*last));
        queue.push_back((at, packet));
        if !self.active.contains(&number) {
            self.active.push(number);
        }
    }

    /// Returns when the next packet of each connection arrives, each way. What was held up arrives at one time, in any
    /// order of the connections.
    fn arrivals(&self) -> impl Iterator<Item = (u64, u64, usize, Way)> {
        let ways = self.active.iter().flat_map(|number| [(*number, ToServer), (*number, ToClient)]);
        ways.filter_map(|(number, way)| {
            let connection = &self.connections[number];
            let (at, _) = connection.ways[way as usize].front()?;
            let cut = self.cuts[connection.process][connection.server][way as usize];
            let host = &self.hosts[connection.server];
            let frozen = if way == ToServer { host.frozen_until } else { 0 };
            let arrives = (*at).max(cut).max(connection.blocked[way as usize]).max(frozen);
            Some((arrives, Dice::new(at ^ number as u64).number(), number, way))
        })
    }

    pub(crate) fn is_quiet_until(&self, until: u64) -> bool {
        self.doomed.is_empty() && self.arrivals().all(|(at, ..)| at > until)
    }

    fn run(&mut self, until: u64) -> Vec<Waker> {
        for number in std::mem::take(&mut self.doomed) {
            let mut dice = self.connections[number].dice.fork();
            let time = dice.between(0, self.faulty.1);
            self.fail(number, time, &mut dice);
        }
        let mut woken = Vec::new();
        while let Some((at, _, number, way)) = self.arrivals().min().filter(|(at, ..)| *at <= until) {
            self.now = self.now.max(at);
            trace::set_time(self.now);
            let packet = self.connections[number].ways[way as usize].pop_front();
            let (_, packet) = packet.expect("it arrives");
            match way {
                ToServer => self.at_server(number, packet),
                ToClient => woken.extend(self.at_client(number, packet)),
            }
            if self.connections[number].ways.iter().all(VecDeque::is_empty) {
                self.active.retain(|active| *active != number);
            }
        }
        self.now = until;
        trace::set_time(until);
        woken
    }

    fn at_server(&mut self, number: usize, packet: Packet) {
        let server = self.connections[number].server;
        if self.hosts[server].down_until > self.now {
            return self.send(number, ToClient, Packet::Reset);
        }
        match packet {
            Packet::Hello => {
                self.connections[number].is_known_to_server = true;
                self.send(number, ToClient, Packet::Hello);
            }
            Packet::Data(data) if self.connections[number].is_known_to_server => self.serve(number, &data),
            // A restarted server does not know the connection.
            Packet::Data(_) => self.send(number, ToClient, Packet::Reset),
            Packet::End | Packet::Reset => self.forget(number),
        }
    }

    fn serve(&mut self, number: usize, data: &[u8]) {
        let server = self.connections[number].server;
        let mut received = std::mem::take(&mut self.connections[number].at_server);
        received.extend_from_slice(data);
        let mut replies = Vec::new();
        while let Some(words) = take_command(&mut received) {
            let reply = self.execute(number, &words);
            reply::write(&reply, &mut replies);
            #[cfg(test)]
            if let Some(executed) = self.executed.as_mut().filter(|_| server == 0) {
                executed.push(Executed { at: self.now, client: number, words, reply });
            }
            for (listener, message) in std::mem::take(&mut self.hosts[server].redis.outbox) {
                self.turns.insert(keys::lock_in(&message), number);
                self.maybe_delay_notification(listener);
                self.send(listener, ToClient, Packet::Data(message));
            }
        }
        self.connections[number].at_server = received;
        if !replies.is_empty() {
            self.send(number, ToClient, Packet::Data(replies));
        }
    }

    fn forget(&mut self, number: usize) {
        let connection = &mut self.connections[number];
        (connection.is_known_to_server, connection.is_cut_short) = (false, true);
        connection.at_server.clear();
        self.hosts[connection.server].redis.forget_client(number);
    }

    fn at_client(&mut self, number: usize, packet: Packet) -> Option<Waker> {
        let connection = &mut self.connections[number];
        if connection.is_left || connection.is_reset {
            return None;
        }
        match packet {
            Packet::Hello => connection.is_open = true,
            Packet::Data(data) => connection.at_client.extend(data),
            Packet::End | Packet::Reset => connection.is_reset = true,
        }
        connection.waker.take()
    }
}
