//! What goes wrong with connections, and its end.

use super::{
    Network,
    connection::{
        Packet,
        Way::{ToClient, ToServer},
    },
};
use crate::{
    events::{self, Source},
    rng::Dice,
    trace::tell,
};

/// What a fault does to a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Harm {
    /// Both sides learn of its end.
    Break,
    /// Its bytes arrive late, while new connections are served.
    Silence,
    /// A proxy swallows its bytes, and closes only the server's side. The client learns of that if it sends more later.
    Loss,
}

impl Harm {
    pub(crate) fn choose(dice: &mut Dice) -> Self {
        dice.one_of(&[Self::Break, Self::Break, Self::Silence, Self::Silence, Self::Loss])
    }
}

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

    /// Harms a connection for `time`. Often that happens to all connections of its process at once: Redlock bears
    /// a fault of one server.
    pub(crate) fn fail(&mut self, number: usize, time: u64, dice: &mut Dice) {
        let harm = Harm::choose(dice);
        match dice.one_in(2) {
            true => self.fail_all(self.connections[number].process, time, harm),
            false => self.harm(number, time, harm),
        }
    }

    /// Does so with all connections of a process, as a gateway does.
    pub(crate) fn fail_all(&mut self, process: usize, time: u64, harm: Harm) {
        for number in 0..self.connections.len() {
            if self.connections[number].process == process && self.connections[number].is_known_to_server {
                self.harm(number, time, harm);
            }
        }
    }

    /// Sometimes stalls a subscriber's connection, so that an eviction and later responses overtake a notification.
    pub(super) fn maybe_delay_notification(&mut self, number: usize) {
        let dice = &mut self.connections[number].dice;
        if self.operator.is_some() && self.faulty.0 > 0 && dice.one_in(16) {
            let time = dice.between(0, 2_000_000);
            if events::happens(Source::Requests(number as u32)) {
                self.harm(number, time, Harm::Silence);
            }
        }
    }

    fn harm(&mut self, number: usize, time: u64, harm: Harm) {
        let connection = &mut self.connections[number];
        let (process, server, until) = (connection.process, connection.server, self.now + time);
        if server >= self.weak {
            return;
        }
        let tell = |what: &str| {
            tell(|| format!("FAULT: c{number} from p{process} to s{server} {what} {} ms", time / 1000));
        };
        match harm {
            Harm::Break => self.break_connection(number, time),
            Harm::Silence => {
                tell("is silent for");
                connection.blocked = connection.blocked.map(|blocked| blocked.max(until));
            }
            Harm::Loss => {
                tell("is closed at the server, and its bytes vanish for");
                (connection.ways, connection.vanish_until) = (Default::default(), until);
                self.last_loss = self.now;
                self.active.retain(|active| *active != number);
                self.forget(number);
            }
        }
    }

    /// Breaks a connection for both sides. What is on the way to the server may still arrive, or not.
    fn break_connection(&mut self, number: usize, time: u64) {
        let connection = &mut self.connections[number];
        connection.is_cut_short = true;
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
            connection.vanish_until = 0;
            connection.ways.iter_mut().flatten().for_each(|(at, _)| *at = (*at).min(now + 2000));
        }
        self.hosts.iter_mut().for_each(|host| host.heal(now));
    }
}
