//! Checks that a client that reserves a key for a waiter later verifies that the waiter acquired it. The waiter may
//! have crashed, and the next one would then never be notified.

use std::collections::{BTreeMap, BTreeSet};

use lock_redis_common::RESERVATION;

use crate::{
    claims::{Execution, RELEASE_SCRIPTS},
    redis::{
        reply::{Bytes, Reply},
        scripts,
    },
};

const FOLLOW_UP_SCRIPTS: [&str; 2] = [
    include_str!("../../../lock-setnx/scripts/reserve_next.lua"),
    include_str!("../../../lock-redlock/scripts/reserve_next.lua"),
];

/// The releases that reserved a key, and whose process hasn't followed up yet. Batched releases aren't tracked.
#[derive(Debug, Default)]
pub(crate) struct Reservations(BTreeMap<Bytes, Reservation>);

#[derive(Debug, Default)]
struct Reservation {
    process: usize,
    lock: Bytes,
    /// When the first server reserved the key, in microseconds.
    at: u64,
    servers: BTreeSet<usize>,
}

impl Reservations {
    pub(crate) fn record(&mut self, args: &[Bytes], reply: &Reply, execution: Execution) {
        let Execution { process, server, now, is_redlock, .. } = execution;
        let freed_and_reserved = Reply::Int(if is_redlock { 3 } else { 2 });
        if scripts::is_one_of(args, &FOLLOW_UP_SCRIPTS) {
            self.0.retain(|_, reservation| (reservation.process, &reservation.lock) != (process, &args[3]));
        } else if *reply == freed_and_reserved && scripts::is_one_of(args, &RELEASE_SCRIPTS) {
            let new = || Reservation { process, lock: args[3].clone(), at: now, ..Reservation::default() };
            self.0.entry(scripts::arguments(args)[0].clone()).or_insert_with(new).servers.insert(server);
        }
    }

    /// Clears all reservations, and returns the first violation by a process that isn't `exempt`. A client can miss the
    /// responses of a minority of the `servers`, and a follow-up can be lost if it is due before the network has
    /// `settled`.
    pub(crate) fn check_round(&mut self, servers: usize, settled: u64, exempt: &[usize]) -> Option<String> {
        let Reservation { process, lock, .. } =
            std::mem::take(&mut self.0).into_values().find(|reservation| {
                let due = reservation.at + RESERVATION.as_micros() as u64;
                due > settled
                    && reservation.servers.len() > servers / 2
                    && !exempt.contains(&reservation.process)
            })?;
        let lock = String::from_utf8_lossy(&lock);
        Some(format!("reservation: p{process} reserved {lock}, but never checked that it was acquired"))
    }
}
