//! Who has a key reserved for a waiter must look whether the waiter came. It may be dead, and the next would sleep.

use std::collections::{BTreeMap, BTreeSet};

use lock_redis::RESERVATION;

use crate::{
    claims::{ENDING, Heard},
    redis::{
        reply::{Bytes, Reply},
        scripts,
    },
};

const LOOKS: [&str; 2] = [
    include_str!("../../../lock-setnx/scripts/reserve_next.lua"),
    include_str!("../../../lock-redlock/scripts/reserve_next.lua"),
];

/// The ends of claims that handed a key on, unless their process has looked since. Those in batches are left out.
#[derive(Debug, Default)]
pub(crate) struct HandedOn(BTreeMap<Bytes, End>);

#[derive(Debug, Default)]
struct End {
    process: usize,
    lock: Bytes,
    /// When the first server handed the key on, in microseconds.
    at: u64,
    servers: BTreeSet<usize>,
}

impl HandedOn {
    pub(crate) fn hear(&mut self, words: &[Bytes], reply: &Reply, heard: Heard) {
        let Heard { process, server, now, is_redlock, .. } = heard;
        let freed_and_handed_on = Reply::Int(if is_redlock { 3 } else { 2 });
        if scripts::is_one_of(words, &LOOKS) {
            self.0.retain(|_, end| (end.process, &end.lock) != (process, &words[3]));
        } else if *reply == freed_and_handed_on && scripts::is_one_of(words, &ENDING) {
            let new = || End { process, lock: words[3].clone(), at: now, ..End::default() };
            self.0.entry(scripts::arguments(words)[0].clone()).or_insert_with(new).servers.insert(server);
        }
    }

    /// Forgets all, and returns what is wrong with a process that is not `excused`. It need not hear a minority of the
    /// `servers`, and a look may get lost that is due before the network has `settled`.
    pub(crate) fn settle(&mut self, servers: usize, settled: u64, excused: &[usize]) -> Option<String> {
        let End { process, lock, .. } = std::mem::take(&mut self.0).into_values().find(|end| {
            let due = end.at + RESERVATION.as_micros() as u64;
            due > settled && end.servers.len() > servers / 2 && !excused.contains(&end.process)
        })?;
        let lock = String::from_utf8_lossy(&lock);
        Some(format!("turn: p{process} handed {lock} on, and never looked whether the waiter came"))
    }
}
