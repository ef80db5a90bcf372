//! Tracks since when each replica has been connected to a primary, in failover mode.
//!
//! The age that Redis reports can include a stall or a slow handshake, during which the replica may have followed
//! another primary. A connection's age therefore starts when a client first sees it in `CLIENT LIST`. Clients share
//! these *sightings* in a record on the server, so that a new process doesn't have to wait.

use std::{collections::BTreeMap, time::Duration};

use lock_core::backend::BootInstant;
use redis::{Cmd, RedisResult, aio::MultiplexedConnection};

use crate::{
    config::failover::FailoverMode,
    protocol::{
        replicas::{Listed, Offsets},
        scripts::eval_command,
    },
};

/// The replica connections that one connection to a primary has seen.
#[derive(Default)]
pub(super) struct Sightings {
    by_id: BTreeMap<u64, Sighting>,
    /// When these connections were last found to be all that there are, or `None` if there may be others.
    complete_at: Option<BootInstant>,
    /// Redis can only list connections by ID from version 6.2 on.
    rejects_ids: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Sighting {
    learned_at: BootInstant,
    /// How much earlier another client saw the connection. That can be before this machine started.
    earlier_by: Duration,
    /// The primary's replication offset at the first sighting.
    offset: u64,
}

impl Sighting {
    pub(super) fn new(earlier_by: Duration, offset: u64) -> Self {
        Self { learned_at: BootInstant::now(), earlier_by, offset }
    }
}

/// Which connections a round asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Listing {
    /// All replicas. The server scans every connection of every application for this.
    All,
    Known,
}

impl Sightings {
    /// Returns what a round must list. Without a grant, it only lists to notice new connections early.
    pub(super) fn listing(&self, is_for_grant: bool, max_ttl: Duration) -> Option<(Listing, Cmd)> {
        if !is_for_grant && self.complete_at.is_some_and(|at| BootInstant::now().since(at) < max_ttl) {
            return None;
        }
        let mut command = redis::cmd("CLIENT");
        if self.complete_at.is_none() || self.rejects_ids {
            command.arg(&["LIST", "TYPE", "replica"]);
            return Some((Listing::All, command));
        }
        command.arg(&["LIST", "ID"]).arg(self.by_id.keys().collect::<Vec<_>>());
        Some((Listing::Known, command))
    }

    pub(super) fn stop_listing_by_id(&mut self) {
        self.rejects_ids = true;
    }

    pub(super) fn knows_all(&self, listed: &[Listed]) -> bool {
        listed.iter().all(|connection| self.by_id.contains_key(&connection.id))
    }

    /// Keeps only the `listed` connections. The new ones get their `sightings`, which are in the same order.
    pub(super) fn update(
        &mut self,
        listed: &[Listed],
        sightings: impl Iterator<Item = Sighting>,
        offsets: &Offsets,
        mode: FailoverMode,
    ) {
        let first = |(connection, sighting): (&Listed, Sighting)| {
            (connection.id, self.by_id.get(&connection.id).copied().unwrap_or(sighting))
        };
        self.by_id = listed.iter().zip(sightings).map(first).collect();
        // `ROLE` omits a replica while it syncs. One that is needed for a majority must be seen during that time, or
        // the sync and the pause would add up.
        let has_majority = offsets.count_from(0) >= usize::from(mode.replicas).div_ceil(2);
        self.complete_at = (has_majority && listed.len() == offsets.connections()).then(BootInstant::now);
    }

    /// Makes the next round list all replicas, unless `ROLE` reports as many as this round has `listed`. Without a
    /// listing, compares with the known connections. Returns whether the numbers agree.
    pub(super) fn check_count(&mut self, offsets: &Offsets, listed: Option<&[Listed]>) -> bool {
        let agrees = offsets.connections() == listed.map_or(self.by_id.len(), <[Listed]>::len);
        if !agrees {
            self.complete_at = None;
        }
        agrees
    }

    pub(super) fn age(&self, connection: &Listed) -> Duration {
        let age = |sighting: &Sighting| BootInstant::now().since(sighting.learned_at) + sighting.earlier_by;
        self.by_id.get(&connection.id).map_or(Duration::ZERO, age)
    }

    /// Returns the primary's offset when its newest replica appeared. That one may have replaced any replica which
    /// hasn't acknowledged this offset.
    pub(super) fn newest_offset(&self) -> u64 {
        self.by_id.values().map(|sighting| sighting.offset).max().unwrap_or(0)
    }
}

/// The sightings that all clients of a prefix share. It is only a cache, so losing it costs one pause.
pub(super) struct Record {
    pub(super) key: String,
    /// The record is replicated and persisted, but connection IDs are only unique within one run of a server.
    pub(super) run_id: String,
}

impl Record {
    /// Adds the `listed` connections, and returns the previous client's settings and the first sighting of each.
    pub(super) async fn exchange(
        &self,
        mut connection: MultiplexedConnection,
        settings: &str,
        listed: &[Listed],
        offset: u64,
    ) -> RedisResult<(String, Vec<Sighting>)> {
        let names = listed.iter().map(|Listed { id, address, .. }| format!("{}/{id}/{address}", self.run_id));
        let arguments: Vec<String> =
            [settings.to_owned(), offset.to_string()].into_iter().chain(names).collect();
        let script = include_str!("../../scripts/first_seen.lua");
        let (previous, sightings): (String, Vec<[u64; 2]>) =
            eval_command("EVAL", script, &[&self.key], &arguments).query_async(&mut connection).await?;
        let sighting = |[age, offset]: [u64; 2]| Sighting::new(Duration::from_micros(age), offset);
        Ok((previous, sightings.into_iter().map(sighting).collect()))
    }
}
