//! Asks the replicas to confirm the responses of one connection, in failover mode.
//!
//! `WAIT` blocks its connection, so only one *round* of confirmation is in flight at a time. It covers all responses
//! that arrived before it started. Unresponsive replicas therefore delay other requests by one `WAIT` at most.

use std::{
    io, iter,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use lock_core::{
    Error, ErrorKind, Result,
    backend::{BootInstant, LogThrottle, SharedAttempt, restart_timeout},
};
use parking_lot::Mutex;
use redis::{FromRedisValue, RedisResult, Value, aio::MultiplexedConnection};
use tokio::{runtime::Handle, task::yield_now, time};

use crate::{
    client::{
        connect::Connector,
        quorum::{Age, Confirmation, Quorum},
        sightings::{Listing, Record, Sighting, Sightings},
    },
    config::failover::FailoverMode,
    error::confirmation_error,
    protocol::{
        info::{self, fields},
        replicas::{Listed, Offsets, parse_clients},
    },
};

/// The result of a script, or the reason why it doesn't count.
pub(crate) type Confirmed = Result<Value, Unconfirmed>;

pub(crate) struct Unconfirmed {
    pub(crate) error: Error,
    /// Is set if the response only lacks acknowledgments, which may still arrive.
    pub(super) pending: Option<Box<Pending>>,
}

/// A response that counts once a majority has acknowledged `offset`.
pub(super) struct Pending {
    confirmer: Arc<Confirmer>,
    offset: u64,
    value: Value,
}

pub(crate) struct Confirmer {
    connection: MultiplexedConnection,
    server: String,
    mode: FailoverMode,
    /// A channel without subscribers. Publishing there is a write that stores nothing.
    channel: String,
    wait_timeout: Duration,
    in_flight: SharedAttempt<RedisResult<NumberedRound>>,
    next_round: AtomicU64,
    /// Whether a grant is waiting for the next round, which must then list the replicas.
    is_grant_waiting: AtomicBool,
    acks_to_await: AtomicUsize,
    sightings: Mutex<Sightings>,
    /// `None` if the user isn't allowed to read the server's run ID.
    record: Option<Record>,
    /// Whether a grant is likely to count. If not, an acquire checks first, so that it needs no cleanup.
    expects_grants: AtomicBool,
    lacks_majority: AtomicBool,
    warnings: Arc<Warnings>,
}

/// Shared by the connections of a node, so that reconnecting doesn't repeat a warning.
#[derive(Default)]
pub(crate) struct Warnings {
    extra_replicas: LogThrottle,
    other_settings: LogThrottle,
    late_renewal: LogThrottle,
}

type NumberedRound = (u64, Result<Arc<Round>>);

struct Round {
    awaited_acks: usize,
    /// The offset that a replica must have acknowledged to confirm this round.
    offset: u64,
    offsets: Offsets,
    quorum: Quorum,
}

impl Confirmer {
    /// Creates a confirmer in the current runtime. `info` is the response to `INFO` on this connection.
    pub(super) fn new(
        connection: MultiplexedConnection,
        connector: &Connector,
        mode: FailoverMode,
        info: Option<&str>,
    ) -> Arc<Self> {
        let record = connector.replica_record.clone().zip(fields(info, "run_id").next());
        Arc::new(Self {
            connection,
            server: connector.server.clone(),
            mode,
            channel: format!("{}w", connector.channel.as_deref().unwrap_or_default()),
            // With a timeout of 0, `WAIT` would block forever.
            wait_timeout: (connector.request_timeout / 2).max(Duration::from_millis(1)),
            in_flight: SharedAttempt::new(Handle::current()),
            next_round: AtomicU64::new(0),
            is_grant_waiting: AtomicBool::new(false),
            acks_to_await: AtomicUsize::new(0),
            sightings: Mutex::default(),
            record: record.map(|(key, run_id)| Record { key, run_id: run_id.to_owned() }),
            expects_grants: AtomicBool::new(false),
            lacks_majority: AtomicBool::new(false),
            warnings: Arc::clone(&connector.failover_warnings),
        })
    }

    /// Checks that the server allows every command of a round. As the first round, this doesn't wait for replicas.
    pub(super) async fn probe(&self) -> RedisResult<Result<()>> {
        let sent = BootInstant::now();
        Ok(self.send_round().await?.and_then(|Round { quorum, .. }| {
            self.expects_grants
                .store(quorum.has_old_majority(BootInstant::now().since(sent)), Ordering::Relaxed);
            match quorum.ages {
                Some(Err(error)) if !error.is_transient() => Err(error),
                _ => Ok(()),
            }
        }))
    }

    /// Returns whether the last confirmation found that the server may no longer be the primary.
    pub(super) fn lacks_majority(&self) -> bool {
        self.lacks_majority.load(Ordering::Relaxed)
    }

    /// Runs `script`, which must use this connection, and has its response confirmed.
    pub(super) async fn run(
        self: &Arc<Self>,
        confirmation: Confirmation,
        script: impl Future<Output = RedisResult<Value>>,
    ) -> RedisResult<Confirmed> {
        let is_acquire = confirmation == Confirmation::Grant;
        if is_acquire
            && !self.expects_grants.load(Ordering::Relaxed)
            && let Err(error) = self.confirm(confirmation, BootInstant::now(), &mut None).await?
        {
            return Ok(Err(Unconfirmed { error: error.without_effect(), pending: None }));
        }
        let sent = BootInstant::now();
        let value = script.await?;
        if is_acquire && !matches!(value, Value::BulkString(_)) {
            return Ok(Ok(value));
        }
        restart_timeout();
        let mut offset = None;
        let Err(error) = self.confirm(confirmation, sent, &mut offset).await? else { return Ok(Ok(value)) };
        let pending = |offset| Box::new(Pending { confirmer: Arc::clone(self), offset, value });
        Ok(Err(Unconfirmed { error, pending: offset.filter(|_| !is_acquire).map(pending) }))
    }

    /// Confirms the responses that have arrived. Sets `offset` to the first one that is known to include their writes.
    async fn confirm(
        self: &Arc<Self>,
        confirmation: Confirmation,
        sent: BootInstant,
        offset: &mut Option<u64>,
    ) -> RedisResult<Result<()>> {
        let is_grant = confirmation == Confirmation::Grant;
        let first_valid = self.next_round.load(Ordering::SeqCst);
        loop {
            self.is_grant_waiting.fetch_or(is_grant, Ordering::Relaxed);
            let (number, round) = self.join_round().await?;
            restart_timeout();
            if number < first_valid {
                continue;
            }
            let result = match &round {
                Ok(round) if is_grant && round.quorum.ages.is_none() => continue,
                Ok(round) => {
                    offset.get_or_insert(round.offset);
                    let elapsed = BootInstant::now().since(sent);
                    let result = round.quorum.check(confirmation, elapsed);
                    // A replica has just connected, so this round didn't wait for enough of them.
                    if result.is_err()
                        && let needed_acks = round.quorum.acks_to_await(elapsed)
                        && needed_acks > round.awaited_acks
                    {
                        self.acks_to_await.fetch_max(needed_acks, Ordering::Relaxed);
                        continue;
                    }
                    result
                }
                Err(error) => Err(error.clone()),
            };
            self.lacks_majority
                .store(!round.is_ok_and(|round| round.quorum.has_majority()), Ordering::Relaxed);
            if is_grant {
                self.expects_grants.store(result.is_ok(), Ordering::Relaxed);
            }
            return Ok(result);
        }
    }

    async fn join_round(self: &Arc<Self>) -> RedisResult<NumberedRound> {
        let start = || {
            let confirmer = Arc::clone(self);
            async move {
                // The response to a batch wakes many callers, and all of them can share this round.
                yield_now().await;
                let number = confirmer.next_round.fetch_add(1, Ordering::SeqCst);
                Ok(confirmer.send_round().await.map(|round| (number, round.map(Arc::new))))
            }
        };
        self.in_flight.run(|| None, start).await.map_err(io::Error::other)?
    }

    async fn send_round(&self) -> RedisResult<Result<Round>> {
        let awaited_acks = self.acks_to_await.load(Ordering::Relaxed);
        let is_for_grant = self.is_grant_waiting.swap(false, Ordering::Relaxed);
        let (listing, list) = self.sightings.lock().listing(is_for_grant, self.mode.max_ttl).unzip();
        let mut commands = redis::pipe();
        commands.cmd("ROLE").cmd("PUBLISH").arg(&self.channel).arg("");
        commands.cmd("WAIT").arg(awaited_acks).arg(self.wait_timeout.as_millis().to_string()).cmd("ROLE");
        if let Some(list) = list {
            commands.cmd("MULTI").cmd("ROLE").add_command(list).cmd("EXEC");
        }
        let sent = BootInstant::now();
        let mut connection = self.connection.clone();
        let responses = connection.send_packed_commands(&commands, 0, commands.len());
        let responses = time::timeout(self.mode.max_ttl, responses).await.map_err(io::Error::from)??;
        let round = self.parse_round(responses, awaited_acks, listing).await;
        if let Ok(Round { quorum, .. }) = &round {
            self.acks_to_await.store(quorum.acks_to_await(BootInstant::now().since(sent)), Ordering::Relaxed);
            if quorum.live > self.mode.replicas.into()
                && matches!(quorum.ages, Some(Ok(_)))
                && self.warnings.extra_replicas.should_warn()
            {
                tracing::warn!(
                    server = self.server,
                    online = quorum.live,
                    replicas = self.mode.replicas,
                    "the primary has more replicas than failover mode expects, so a failover could give a key two \
                     holders; raise `replicas` on all clients"
                );
            }
        }
        Ok(round)
    }

    async fn parse_round(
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
            None => (after, None),
            Some((Listing::Known, Ok((offsets, listed)))) if listed.len() != offsets.connections() => {
                self.sightings.lock().list_all_next();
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
        let mut sightings = self.sightings.lock();
        sightings.check_count(&offsets);
        let [online, live, acks] =
            [0, sightings.newest_offset(), offset].map(|from| offsets.count_from(from));
        let quorum =
            Quorum { mode: self.mode, online, live, acks, tool_acks: offsets.count_tools_from(offset), ages };
        Ok(Round { awaited_acks, offset, offsets, quorum })
    }

    /// Returns the ages of the `listed` connections that could have acknowledged something.
    async fn record_sightings(&self, listed: &[Listed], offsets: &Offsets) -> Vec<Age> {
        let record = self.record.as_ref().filter(|_| !self.sightings.lock().knows_all(listed));
        let mut shared = Vec::new();
        if let Some(record) = record {
            let settings = self.mode.to_query();
            let exchange = record.exchange(self.connection.clone(), &settings, listed, offsets.written);
            match time::timeout(self.mode.max_ttl, exchange).await {
                Ok(Ok((previous, sightings))) => {
                    self.warn_of_other_settings(&settings, &previous);
                    shared = sightings;
                }
                failure => {
                    tracing::debug!(server = self.server, error = ?failure.map(Result::err), "cannot update {}", record.key)
                }
            }
        }
        let own = iter::repeat(Sighting::new(Duration::ZERO, offsets.written));
        let mut sightings = self.sightings.lock();
        sightings.update(listed, shared.into_iter().chain(own), offsets, self.mode);
        let age = |connection: &Listed| {
            let seen = sightings.age(connection);
            Age { seen, reported: connection.reported_age.max(seen) }
        };
        listed.iter().filter(|connection| !connection.is_syncing).map(age).collect()
    }

    fn warn_of_other_settings(&self, ours: &str, theirs: &str) {
        if !theirs.is_empty() && theirs != ours && self.warnings.other_settings.should_warn() {
            tracing::warn!(
                server = self.server,
                ours,
                theirs,
                "the previous client had other settings for failover mode, so a failover could give a key two \
                 holders; give all clients the same `replicas` and `max_ttl`"
            );
        }
    }
}

impl Pending {
    /// Returns the response once a majority has confirmed it, or `None` if the connection fails or the server is no
    /// longer a primary. There is no timeout. `reason` is why it didn't count so far.
    pub(super) async fn wait(self, reason: Error) -> Option<Value> {
        let Self { confirmer, offset, value } = self;
        if confirmer.warnings.late_renewal.should_warn() {
            tracing::warn!(
                server = confirmer.server,
                error = %reason,
                "a renewal is still waiting for the replicas; locks are lost unless they confirm before the leases expire"
            );
        }
        loop {
            // why: `WAIT` can return early, if it counts connections that we don't.
            let next_round = time::sleep(confirmer.wait_timeout);
            let round = confirmer.join_round().await.ok()?.1.ok()?;
            if round.offsets.count_from(offset) >= round.quorum.required() {
                return Some(value);
            }
            next_round.await;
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
