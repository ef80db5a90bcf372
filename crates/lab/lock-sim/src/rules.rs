//! What must hold of each command that a server executes. Most mistakes show here long before they harm a holder.

use crate::{
    claims::Heard,
    keys,
    network::{Connection, Network},
    redis::{
        client,
        reply::{self, Bytes, Reply},
    },
    story::tell,
    verdict::fail,
};

impl Network {
    /// Has the server of a connection execute a command, and checks what came of it.
    pub(crate) fn execute(&mut self, number: usize, words: &[Bytes]) -> Reply {
        let Connection { process, server, is_left, .. } = self.connections[number];
        let (now, is_redlock) = (self.now, self.hosts.len() > 1);
        let host = &mut self.hosts[server];
        host.set_time(now);
        let had_vote = keys::has_vote(&mut host.redis);
        let is_next_another = !is_redlock && keys::is_next_another(&mut host.redis, words);
        let place = keys::place(&mut host.redis, words);
        let reply = client::run(&mut host.redis, number, words);
        if !matches!(&*words[0], b"CLIENT" | b"SCRIPT" | b"INFO") {
            let closed = if is_left { ", which was closed" } else { "" };
            let shown = || format!("{} -> {}", client::shown(words), reply::shown(&reply));
            tell(|| format!("s{server} hears p{process} (c{number}{closed}): {}", shown()));
        }
        if let Reply::Error(error) = &reply {
            tell(|| format!("    s{server} refuses: {error}"));
        }

        if place.is_some() && (keys::place(&mut host.redis, words) != place || keys::is_sent_away(&reply)) {
            fail(format!("order: a waiter lost its place at s{server}"));
        }
        if is_next_another && matches!(reply, Reply::Bulk(_)) {
            fail(format!("order: s{server} gave a key to a claim that was not next"));
        }
        if keys::lease_of_grant(&host.redis, words, &reply).is_some_and(|lease| lease < self.ttl) {
            fail(format!(
                "lease: s{server} granted a key for less than the TTL, in which the client believes"
            ));
        }
        let noted = std::mem::take(&mut host.redis.noted);
        if is_redlock && !had_vote && noted.iter().any(|noted| keys::is_hold(noted)) {
            fail(format!("vote: s{server} voted, though it may have forgotten other votes"));
        }
        let is_back = is_redlock && !had_vote && keys::has_vote(&mut host.redis);
        if is_back && host.had_vote.is_some_and(|last| now - last < self.ttl * 1000) {
            fail(format!("vote: s{server} has its vote back while a holder may count on one that it forgot"));
        }
        host.had_vote = had_vote.then_some(now).or(host.had_vote);

        self.claims.hear(words, Heard { connection: number, process, server, now, is_redlock }, &noted);
        reply
    }
}
