//! Sends one *round* of failover mode: a write, the wait for the replicas, and the commands that read their state.

use std::{fmt::Display, io, iter, sync::Arc, time::Duration};

use lock_core::{Error, ErrorKind, Result, backend::LogThrottle};
use parking_lot::Mutex;
use redis::{FromRedisValue, RedisResult, Value, aio::MultiplexedConnection};
use tokio::time;

use crate::{
    client::{
        quorum::{Age, Quorum},
        sightings::{Listing, Record, Sighting, Sightings},
    },
    config::failover::FailoverMode,
    error::confirmation_error,
    protocol::{
        info,
        replicas::{Listed, Offsets, parse_clients},
    },
};

pub(super) struct Round {
    pub(super) awaited_acks: usize,
    /// The offset that a replica must have acknowledged to confirm this round.
    offset: u64,
    pub(super) quorum: Quorum,
}

/// Sends the rounds of one connection, one at a time.
pub(super) struct RoundSender {
    connection: MultiplexedConnection,
    server: String,
    mode: FailoverMode,
    /// A channel without subscribers. Publishing there is a write that stores nothing.
    channel: String,
    wait_timeout: Duration,
    sightings: Mutex<Sightings>,
    /// `None` if the user isn't allowed to read the server's run ID.
    record: Option<Record>,
    warnings: Arc<Warnings>,
}

/// Shared by the connections of a node, so that reconnecting doesn't repeat a warning.
#[derive(Default)]
pub(crate) struct Warnings {
    extra_replicas: LogThrottle,
    other_settings: LogThrottle,
    missing_record: LogThrottle,
    late_renewal: LogThrottle,
}

impl RoundSender {
    /// `channel` is one that the user is allowed to publish on.
    pub(super) fn new(
        connection: MultiplexedConnection,
        server: &str,
        mode: FailoverMode,
        channel: &str,
        request_timeout: Duration,
        record: Option<Record>,
        warnings: Arc<Warnings>,
    ) -> Self {
        Self {
            connection,
            server: server.to_owned(),
            mode,
            channel: format!("{channel}w"),
            // With a timeout of 0, `WAIT` would block forever.
            wait_timeout: (request_timeout / 2).max(Duration::from_millis(1)),
            sightings: Mutex::default(),
            record,
            warnings,
        }
    }

    /// The outer error is that of the connection. A round for a grant can still lack the ages, but not twice in a row.
    pub(super) async fn send(&self, awaited_acks: usize, is_for_grant: bool) -> RedisResult<Result<Round>> {
        let (listing, list) = self.sightings.lock().listing(is_for_grant, self.mode.max_ttl).unzip();
        let mut commands = redis::pipe();
        commands.cmd("ROLE").cmd("PUBLISH").arg(&self.channel).arg("");
        commands.cmd("WAIT").arg(awaited_acks).arg(self.wait_timeout.as_millis().to_string()).cmd("ROLE");
        if let Some(list) = list {
            commands.cmd("MULTI").cmd("ROLE").add_command(list).cmd("EXEC");
        }
        let mut connection = self.connection.clone();
        let responses = connection.send_packed_commands(&commands, 0, commands.len());
        let responses = time::timeout(self.mode.max_ttl, responses).await.map_err(io::Error::from)??;
        Ok(self.evaluate(responses, awaited_acks, listing).await)
    }

    /// Waits until a majority has acknowledged the write of an earlier `round`. Another `WAIT` would block the
    /// connection, and would wait for newer writes.
    pub(super) async fn await_majority(&self, round: &Round) -> Option<()> {
        loop {
            let role = self.connection.clone().send_packed_command(&redis::cmd("ROLE")).await.ok()?;
            if parse_role(role).ok()?.count_from(round.offset) >= round.quorum.required() {
                return Some(());
            }
            // why: Redis has no notification for an acknowledgment.
            time::sleep(self.wait_timeout / 4).await;
        }
    }

    async fn evaluate(
        &self,
        mut responses: Vec<Value>,
        awaited_acks: usize,
        listing: Option<Listing>,
    ) -> Result<Round> {
        let transaction = responses.split_off(4);
        let [before, publish, wait, after] = responses.try_into().expect("each command has one response");
        let offset = parse_role(before)?.written + 1;
        let after = parse_role(after)?;
        parse::<Value>("PUBLISH", publish)?;
        parse::<u64>("WAIT", wait)?;
        let (offsets, ages) = match listing.map(|listing| (listing, parse_transaction(transaction))) {
            None => {
                self.sightings.lock().check_count(&after, None);
                (after, None)
            }
            Some((Listing::Known, Ok((offsets, listed))))
                if !self.sightings.lock().check_count(&offsets, Some(&listed)) =>
            {
                (offsets, None)
            }
            Some((_, Ok((offsets, listed)))) => {
                let ages = self.record_sightings(&listed, &offsets).await;
                (offsets, Some(Ok(ages)))
            }
            Some((Listing::Known, Err(error))) if !error.is_transient() => {
                self.sightings.lock().stop_listing_by_id();
                (after, None)
            }
            // A server that is out of memory can reject transactions, but it must still renew locks.
            Some((_, Err(error))) => (after, Some(Err(error))),
        };
        let newest_offset = self.sightings.lock().newest_offset();
        let [online, live, acks] = [0, newest_offset, offset].map(|from| offsets.count_from(from));
        if live > self.mode.replicas.into() && matches!(ages, Some(Ok(_))) {
            self.warn_of_extra_replicas(live);
        }
        let [tools, tool_acks] = [0, offset].map(|from| offsets.count_tools_from(from));
        let quorum = Quorum { mode: self.mode, online, live, acks, tools, tool_acks, ages };
        Ok(Round { awaited_acks, offset, quorum })
    }

    /// Returns the ages of the `listed` connections that could have acknowledged something.
    async fn record_sightings(&self, listed: &[Listed], offsets: &Offsets) -> Vec<Age> {
        let knows_all = self.sightings.lock().knows_all(listed);
        let shared = if knows_all { None } else { self.exchange(listed, offsets.written).await };
        let own = iter::repeat(Sighting::new(Duration::ZERO, offsets.written));
        let mut sightings = self.sightings.lock();
        sightings.update(listed, shared.into_iter().flatten().chain(own), offsets, self.mode);
        let age = |connection: &Listed| {
            let seen = sightings.age(connection);
            Age { seen, reported: connection.reported_age.max(seen) }
        };
        listed.iter().filter(|connection| !connection.is_syncing).map(age).collect()
    }

    /// Updates the shared record, and returns its sightings. A failure only lengthens the pause.
    async fn exchange(&self, listed: &[Listed], offset: u64) -> Option<Vec<Sighting>> {
        let Some(record) = &self.record else {
            self.warn_of_missing_record(&"cannot read the server's run ID");
            return None;
        };
        let ours = self.mode.to_query();
        let exchange = record.exchange(self.connection.clone(), &ours, listed, offset);
        let (theirs, sightings) = match time::timeout(self.mode.max_ttl, exchange).await.ok()? {
            Ok(response) => response,
            Err(error) if error.is_io_error() => return None,
            Err(error) => {
                self.warn_of_missing_record(&error);
                return None;
            }
        };
        if !theirs.is_empty() && theirs != ours && self.warnings.other_settings.should_warn() {
            tracing::warn!(
                server = self.server,
                ours,
                theirs,
                "the previous client had other settings for failover mode, so a failover could give a key two \
                 holders; give all clients the same `replicas` and `max_ttl`"
            );
        }
        Some(sightings)
    }

    fn warn_of_missing_record(&self, error: &dyn Display) {
        if self.warnings.missing_record.should_warn() {
            tracing::warn!(
                server = self.server,
                %error,
                "cannot find out since when other clients have seen the replicas, so each new connection waits for \
                 max_ttl; allow INFO and the key <prefix>:#replicas for this user"
            );
        }
    }

    fn warn_of_extra_replicas(&self, online: usize) {
        if self.warnings.extra_replicas.should_warn() {
            tracing::warn!(
                server = self.server,
                online,
                replicas = self.mode.replicas,
                "the primary has more replicas than failover mode expects, so a failover could give a key two \
                 holders; raise `replicas` on all clients"
            );
        }
    }

    pub(super) fn warn_of_late_renewal(&self, error: &Error) {
        if self.warnings.late_renewal.should_warn() {
            tracing::warn!(
                server = self.server,
                %error,
                "a renewal is still waiting for the replicas; its locks are lost unless they confirm it in time"
            );
        }
    }
}

fn parse_transaction(responses: Vec<Value>) -> Result<(Offsets, Vec<Listed>)> {
    let [multi, role, list, exec] = responses.try_into().expect("each command has one response");
    for (command, response) in [("MULTI", multi), ("ROLE", role), ("CLIENT LIST", list)] {
        parse::<Value>(command, response)?;
    }
    let (role, clients): (Value, String) = parse("CLIENT LIST in MULTI and EXEC", exec)?;
    Ok((parse_role(role)?, parse_clients(&clients)))
}

fn parse<T: FromRedisValue>(command: &str, response: Value) -> Result<T> {
    let parsed = response.extract_error().and_then(|value| Ok(redis::from_redis_value(value)?));
    parsed.map_err(|error| confirmation_error(command, error))
}

fn parse_role(response: Value) -> Result<Offsets> {
    match response.as_sequence() {
        Some([Value::BulkString(role), ..]) if role != b"master" => {
            Err(Error::new(ErrorKind::Unavailable, info::REPLICA))
        }
        _ => parse("ROLE", response),
    }
}
