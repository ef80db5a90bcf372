//! The network between the processes and the servers.
//!
//! Bytes of one connection arrive in their order, as TCP has it. What was sent arrives also after its sender has closed
//! the connection, or has gone, unless the connection was reset. A link that is cut keeps all bytes until it is whole
//! again, as TCP does by sending again. A reset ends what a client hears, or the answers that follow would be taken for
//! those of other requests.

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    task::Waker,
};

use crate::{
    claims::Claims,
    dice::Dice,
    events::{self, Source},
    host::Host,
    keys,
    redis::reply::{self, take_command},
    story::{self, tell},
};

thread_local! {
    static NETWORK: RefCell<Network> = RefCell::new(Network::new(0, 0, 0, Vec::new()));
}

#[derive(Debug)]
pub(crate) enum Packet {
    /// The client asks for a connection, or the server agrees.
    Hello,
    Data(Vec<u8>),
    /// Nothing follows.
    End,
    /// The connection is broken.
    Reset,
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

/// The direction of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Way {
    ToServer,
    ToClient,
}

use Way::{ToClient, ToServer};

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) process: usize,
    pub(crate) server: usize,
    dice: Dice,
    /// For each way, when each packet arrives at the earliest.
    ways: [VecDeque<(u64, Packet)>; 2],
    /// Until when a way carries nothing, for this connection alone.
    blocked: [u64; 2],
    at_server: Vec<u8>,
    is_known_to_server: bool,
    pub(crate) at_client: VecDeque<u8>,
    pub(crate) is_open: bool,
    pub(crate) is_left: bool,
    /// Whether its process was killed.
    pub(crate) is_dead: bool,
    pub(crate) is_reset: bool,
    pub(crate) waker: Option<Waker>,
}

#[derive(Debug)]
pub(crate) struct Network {
    /// Microseconds since the beginning.
    pub(crate) now: u64,
    seed: u64,
    /// The TTL of all locks, in milliseconds.
    pub(crate) ttl: u64,
    pub(crate) connections: Vec<Connection>,
    /// The connections that may still carry something.
    active: Vec<usize>,
    pub(crate) hosts: Vec<Host>,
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
    /// For each notice of a turn, the connection whose request has last caused it.
    pub(crate) turns: BTreeMap<Vec<u8>, usize>,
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
    pub(crate) fn new(seed: u64, ttl: u64, processes: usize, hosts: Vec<Host>) -> Self {
        Self {
            now: 0,
            seed,
            ttl,
            connections: Vec::new(),
            active: Vec::new(),
            cuts: vec![vec![[0; 2]; hosts.len()]; processes],
            hosts,
            latency: 2000,
            faulty: (0, 0),
            doomed: Vec::new(),
            killed: None,
            dead: Vec::new(),
            claims: Claims::default(),
            turns: BTreeMap::new(),
            orphaned: Vec::new(),
            #[cfg(test)]
            executed: None,
        }
    }

    pub(crate) fn connect(&mut self, process: usize, server: usize) -> usize {
        let number = self.connections.len();
        let is_alike = |other: &&Connection| (other.process, other.server) == (process, server);
        let alike = self.connections.iter().filter(is_alike).count();
        self.connections.push(Connection {
            process,
            server,
            // What happens to it does not depend on what happens to others, so that events can be left out.
            dice: Dice::new(self.seed ^ (process << 40 | server << 32 | alike) as u64).fork(),
            ways: Default::default(),
            blocked: [0; 2],
            at_server: Vec::new(),
            is_known_to_server: false,
            at_client: VecDeque::new(),
            is_open: false,
            is_left: false,
            is_dead: false,
            is_reset: false,
            waker: None,
        });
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
            story::set_time(self.now);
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
        story::set_time(until);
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
        connection.is_known_to_server = false;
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

/// Faults.
impl Network {
    /// Chooses an open connection, mostly one over which a request is under way.
    pub(crate) fn choose(&self, dice: &mut Dice) -> Option<usize> {
        let all = 0..self.connections.len();
        let open: Vec<_> = all.filter(|number| self.connections[*number].is_known_to_server).collect();
        let is_asking = |number: &usize| !self.connections[*number].ways[0].is_empty();
        let asking: Vec<_> = open.iter().copied().filter(is_asking).collect();
        let among = if asking.is_empty() || dice.one_in(4) { open } else { asking };
        (!among.is_empty()).then(|| dice.one_of(&among))
    }

    /// Breaks a connection, or keeps it silent for `time`. Often that happens to all connections of its process at
    /// once: Redlock bears a fault of one server.
    pub(crate) fn fail(&mut self, number: usize, time: u64, dice: &mut Dice) {
        let breaks = dice.one_in(2);
        match dice.one_in(2) {
            true => self.fail_all(self.connections[number].process, time, breaks),
            false if breaks => self.break_connection(number, time),
            false => self.silence(number, time),
        }
    }

    /// Does so with all connections of a process, like a gateway that forgets them.
    pub(crate) fn fail_all(&mut self, process: usize, time: u64, breaks: bool) {
        for number in 0..self.connections.len() {
            if self.connections[number].process == process && self.connections[number].is_known_to_server {
                if breaks { self.break_connection(number, time) } else { self.silence(number, time) }
            }
        }
    }

    /// Breaks a connection for both sides. What is on the way to the server may still arrive, or not.
    fn break_connection(&mut self, number: usize, time: u64) {
        let connection = &mut self.connections[number];
        let under_way = connection.ways[0].len();
        let kept = under_way - connection.dice.skewed(under_way as u64 + 1) as usize;
        // A proxy between both may still have what the client sent, and pass it on later.
        let later = if connection.dice.one_in(4) { 0 } else { time };
        connection.blocked[0] = self.now + later;
        connection.ways[0].truncate(kept);
        connection.ways[1].clear();
        let (process, server) = (connection.process, connection.server);
        tell(|| {
            let arrive = format!("{kept} of {under_way} requests arrive, {} ms later", later / 1000);
            format!("FAULT: c{number} from p{process} to s{server} breaks; {arrive}")
        });
        self.send(number, ToServer, Packet::Reset);
        self.send(number, ToClient, Packet::Reset);
    }

    /// Keeps the bytes of a connection from arriving for `time`, while new connections are served.
    fn silence(&mut self, number: usize, time: u64) {
        let connection = &mut self.connections[number];
        let (process, server) = (connection.process, connection.server);
        tell(|| format!("FAULT: c{number} from p{process} to s{server} is silent for {} ms", time / 1000));
        connection.blocked = connection.blocked.map(|until| until.max(self.now + time));
    }

    /// Ends a process. Its system closes the connections, or is gone too, and the servers notice only much later.
    pub(crate) fn kill(&mut self, process: usize, with_machine: bool) {
        self.killed = Some(process);
        self.dead.push(process);
        self.connections
            .iter_mut()
            .for_each(|connection| connection.is_dead |= connection.process == process);
        let own = (0..self.connections.len()).filter(|number| self.connections[*number].process == process);
        let own = own.filter(|number| !self.connections[*number].is_left).collect::<Vec<_>>();
        if with_machine {
            tell(|| "FAULT: so is its machine, and nobody closes its connections".to_owned());
            own.iter().for_each(|number| self.connections[*number].is_left = true);
            self.orphaned.extend(own);
        } else {
            own.into_iter().for_each(|number| self.leave(number));
        }
    }

    /// Resets the connections to a server that ended.
    pub(crate) fn reset_all(&mut self, server: usize) {
        for number in 0..self.connections.len() {
            let connection = &self.connections[number];
            if connection.server == server && connection.is_known_to_server {
                self.forget(number);
                self.send(number, ToClient, Packet::Reset);
            }
        }
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self) {
        let now = self.now;
        (self.faulty, self.latency) = ((0, 0), 2000);
        for number in std::mem::take(&mut self.orphaned) {
            self.send(number, ToServer, Packet::End);
        }
        self.cuts.iter_mut().flatten().for_each(|cut| *cut = [now; 2]);
        for connection in &mut self.connections {
            connection.blocked = connection.blocked.map(|until| until.min(now));
            connection.ways.iter_mut().flatten().for_each(|(at, _)| *at = (*at).min(now + 2000));
        }
        self.hosts.iter_mut().for_each(|host| host.heal(now));
    }
}
