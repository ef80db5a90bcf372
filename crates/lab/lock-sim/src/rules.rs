//! What must hold of each command that a server executes. Most mistakes show here long before they harm a holder.

use lock_core::Evict;

use crate::{
    claims::{ENDING, Heard},
    keys,
    network::{Network, connection::Connection},
    order::Contended,
    redis::{
        client,
        reply::{self, Bytes, Reply},
        scripts,
    },
    trace::tell,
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
        let released =
            scripts::is_one_of(words, &ENDING).then(|| scripts::arguments(words).first()).flatten();
        let released = released.or(keys::handing_over(words));
        let contended =
            if is_redlock { Vec::new() } else { Contended::before(&mut host.redis, words, released) };
        let place = keys::place(&mut host.redis, words);
        let writers: Vec<Bytes> = keys::writers_ahead(&mut host.redis.data, words);
        let is_operator = self.operator == Some(process);
        let target = words
            .get(3)
            .filter(|_| is_operator)
            .and_then(|lock| keys::holder(&mut host.redis.data, lock, None));
        let reply = client::run(&mut host.redis, number, words);
        if let Some(lease) = target {
            let how = if scripts::is_one_of(words, &ENDING) { Evict::AtOnce } else { Evict::ToldFirst };
            self.evictions.record(server, &mut host.redis.data, &words[3], lease, how);
        }
        if !matches!(&*words[0], b"CLIENT" | b"SCRIPT" | b"INFO") {
            let closed = if is_left { ", which was closed" } else { "" };
            let shown = || format!("{} -> {}", client::shown(words), reply::shown(&reply));
            tell(|| format!("s{server} hears p{process} (c{number}{closed}): {}", shown()));
        }
        if let Reply::Error(error) = &reply {
            tell(|| format!("    s{server} refuses: {error}"));
        }

        let acquired: &Reply = keys::acquire_reply(words, &reply);
        // The release in a handover gives the waiter the key, or skips it if it isn't subscribed, like any release.
        let may_leave = |before: &keys::Place| {
            keys::handing_over(words).is_some() && (matches!(acquired, Reply::Bulk(_)) || before.is_skipped)
        };
        if let Some(before) = place.filter(|before| !may_leave(before)) {
            match keys::place(&mut host.redis, words).filter(|_| !keys::is_sent_away(acquired)) {
                Some(after) if after.score == before.score && (after.is_told || !before.is_told) => {}
                _ => fail(format!("order: a waiter lost its place at s{server}, or is no longer told there")),
            }
        }
        if contended.iter().any(|key| key.was_overtaken(&mut host.redis)) {
            fail(format!("order: s{server} gave a key to a claim that was not next"));
        }
        // The script removes the writers that it finds to be gone.
        if !writers.is_empty()
            && matches!(reply, Reply::Bulk(_))
            && host.redis.data.members(&words[5]).iter().any(|(_, waiter)| writers.contains(waiter))
        {
            fail(format!("order: s{server} let a reader in ahead of a waiting writer"));
        }
        if keys::lease_of_grant(&host.redis, words, acquired).is_some_and(|lease| lease < self.ttls[process])
        {
            fail(format!(
                "lease: s{server} granted a key for less than the TTL, in which the client believes"
            ));
        }
        let noted = std::mem::take(&mut host.redis.noted);
        if let Some(claim) = released.filter(|_| !is_operator)
            && noted.iter().any(|noted| noted.starts_with(claim) && keys::is_hold(noted))
        {
            fail(format!(
                "leftover: s{server} granted a key to the claim that released it, which was still queued"
            ));
        }
        if is_redlock && !is_operator && !had_vote && noted.iter().any(|noted| keys::is_hold(noted)) {
            fail(format!("vote: s{server} voted, though it may have forgotten other votes"));
        }
        if let Some(last) = host.had_vote.filter(|_| !had_vote && keys::has_vote(&mut host.redis)) {
            // Until then a claim may count a vote that the server forgot.
            let over = last + self.ttls.iter().max().expect("there is a process") * 1000;
            let floor = keys::floor(&mut host.redis);
            if now < over {
                fail(format!(
                    "vote: s{server} has its vote back while a holder may count on one that it forgot"
                ));
            } else if self.granted.iter().any(|(at, token)| *at < over && Some(*token) > floor) {
                fail(format!(
                    "vote: s{server} has its vote back, and would give it for a token that is not new"
                ));
            }
        }
        host.had_vote = had_vote.then_some(now).or(host.had_vote);

        // An undo waits for a thread for less than a request timeout, and then goes another way.
        let unhindered_since = self.stood[process] + self.request_timeout * 1000;
        let heard = Heard { connection: number, process, server, now, is_redlock, unhindered_since };
        // An eviction doesn't end a claim. Its client can still ask again, and has to clean up.
        if !is_operator {
            self.claims.hear(words, heard, &noted);
        }
        self.handed_on.hear(words, &reply, heard);
        reply
    }
}
