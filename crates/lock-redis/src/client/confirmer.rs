//! Asks the replicas to confirm the responses of one connection, in failover mode.
//!
//! `WAIT` blocks its connection, so only one *round* of confirmation is in flight at a time. It covers all responses
//! that arrived before it started. Unresponsive replicas therefore delay other requests by one `WAIT` at most.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use lock_core::{
    Error, ErrorKind, Result,
    backend::{BootInstant, SharedAttempt, restart_timeout},
};
use redis::{FromRedisValue, RedisResult, Value, aio::MultiplexedConnection};
use tokio::{runtime::Handle, task::yield_now, time};

use crate::{
    client::quorum::{Confirmation, Quorum},
    config::failover::FailoverMode,
    error::confirmation_error,
    protocol::{
        info,
        replicas::{Offsets, parse_ages},
    },
};

/// The result of a script, or the reason why it doesn't count.
pub(crate) type Confirmed = Result<Value>;

pub(crate) struct Confirmer {
    connection: MultiplexedConnection,
    server: String,
    mode: FailoverMode,
    /// A channel without subscribers. Publishing there is a write that stores nothing.
    channel: String,
    wait_timeout: Duration,
    in_flight: SharedAttempt<RedisResult<Arc<Round>>>,
    next_round: AtomicU64,
    acks_to_await: AtomicUsize,
    /// Whether a grant is likely to count. If not, an acquire checks first, so that it needs no cleanup.
    expects_grants: AtomicBool,
    lacks_majority: AtomicBool,
    has_warned: AtomicBool,
}

struct Round {
    number: u64,
    awaited_acks: usize,
    quorum: Result<Quorum>,
}

impl Confirmer {
    /// Creates a confirmer in the current runtime. `channel` is one that the user is allowed to publish on.
    pub(super) fn new(
        connection: MultiplexedConnection,
        server: &str,
        mode: FailoverMode,
        channel: &str,
        request_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            connection,
            server: server.to_owned(),
            mode,
            channel: format!("{channel}w"),
            // With a timeout of 0, `WAIT` would block forever.
            wait_timeout: (request_timeout / 2).max(Duration::from_millis(1)),
            in_flight: SharedAttempt::new(Handle::current()),
            next_round: AtomicU64::new(0),
            acks_to_await: AtomicUsize::new(0),
            expects_grants: AtomicBool::new(false),
            lacks_majority: AtomicBool::new(false),
            has_warned: AtomicBool::new(false),
        })
    }

    /// Checks that the server allows every command of a round. As the first round, this doesn't wait for replicas.
    pub(super) async fn probe(&self) -> RedisResult<Result<()>> {
        let sent = BootInstant::now();
        Ok(self.send_round().await?.quorum.and_then(|quorum| {
            self.expects_grants
                .store(quorum.has_old_majority(BootInstant::now().since(sent)), Ordering::Relaxed);
            match quorum.ages {
                Err(error) if !error.is_transient() => Err(error),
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
            && let Err(error) = self.confirm(confirmation, BootInstant::now()).await?
        {
            return Ok(Err(error.without_effect()));
        }
        let sent = BootInstant::now();
        let value = script.await?;
        if is_acquire && !matches!(value, Value::BulkString(_)) {
            return Ok(Ok(value));
        }
        restart_timeout();
        Ok(self.confirm(confirmation, sent).await?.map(|()| value))
    }

    async fn confirm(
        self: &Arc<Self>,
        confirmation: Confirmation,
        sent: BootInstant,
    ) -> RedisResult<Result<()>> {
        let first_valid = self.next_round.load(Ordering::SeqCst);
        loop {
            let round = self.join_round().await?;
            restart_timeout();
            if round.number < first_valid {
                continue;
            }
            let elapsed = BootInstant::now().since(sent);
            let quorum = round.quorum.as_ref();
            let result = quorum.map_err(Error::clone).and_then(|quorum| quorum.check(confirmation, elapsed));
            // A replica has just connected, so this round didn't wait for enough of them.
            let needed_acks = quorum.map_or(0, |quorum| quorum.acks_to_await(elapsed));
            if result.is_err() && needed_acks > round.awaited_acks {
                self.acks_to_await.fetch_max(needed_acks, Ordering::Relaxed);
                continue;
            }
            self.lacks_majority.store(!quorum.is_ok_and(Quorum::has_majority), Ordering::Relaxed);
            if confirmation == Confirmation::Grant {
                self.expects_grants.store(result.is_ok(), Ordering::Relaxed);
            }
            return Ok(result);
        }
    }

    async fn join_round(self: &Arc<Self>) -> RedisResult<Arc<Round>> {
        let start = || {
            let confirmer = Arc::clone(self);
            async move {
                // The response to a batch wakes many callers, and all of them can share this round.
                yield_now().await;
                Ok(confirmer.send_round().await.map(Arc::new))
            }
        };
        self.in_flight.run(|| None, start).await.map_err(io::Error::other)?
    }

    async fn send_round(&self) -> RedisResult<Round> {
        let number = self.next_round.fetch_add(1, Ordering::SeqCst);
        let awaited_acks = self.acks_to_await.load(Ordering::Relaxed);
        let mut commands = redis::pipe();
        commands.cmd("ROLE").cmd("PUBLISH").arg(&self.channel).arg("");
        commands.cmd("WAIT").arg(awaited_acks).arg(self.wait_timeout.as_millis().to_string()).cmd("ROLE");
        commands.cmd("MULTI").cmd("ROLE").cmd("CLIENT").arg(&["LIST", "TYPE", "replica"]).cmd("EXEC");
        let sent = BootInstant::now();
        let mut connection = self.connection.clone();
        let responses = connection.send_packed_commands(&commands, 0, commands.len());
        let responses = time::timeout(self.mode.max_ttl, responses).await.map_err(io::Error::from)??;
        let quorum = self.parse_round(responses);
        if let Ok(quorum) = &quorum {
            self.acks_to_await.store(quorum.acks_to_await(BootInstant::now().since(sent)), Ordering::Relaxed);
            if quorum.online > self.mode.replicas.into() && !self.has_warned.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    server = self.server,
                    online = quorum.online,
                    replicas = self.mode.replicas,
                    "the primary has more replicas than failover mode expects, so a failover could give a key two \
                     holders; raise `replicas` on all clients"
                );
            }
        }
        Ok(Round { number, awaited_acks, quorum })
    }

    fn parse_round(&self, responses: Vec<Value>) -> Result<Quorum> {
        let [before, publish, wait, after, multi, role, list, exec] =
            responses.try_into().expect("each command has one response");
        let offset = parse_role(before)?.written + 1;
        let after = parse_role(after)?;
        parse::<Value>("PUBLISH", publish)?;
        parse::<u64>("WAIT", wait)?;
        let transaction = || {
            for (command, response) in [("MULTI", multi), ("ROLE", role), ("CLIENT LIST", list)] {
                parse::<Value>(command, response)?;
            }
            let (role, clients): (Value, String) = parse("CLIENT LIST in MULTI and EXEC", exec)?;
            Ok((parse_role(role)?, parse_ages(&clients)))
        };
        // A server that is out of memory can reject transactions, but it must still renew locks.
        let (offsets, ages) = match transaction() {
            Ok((offsets, ages)) => (offsets, Ok(ages)),
            Err(error) => (after, Err(error)),
        };
        Ok(Quorum { mode: self.mode, online: offsets.count_from(0), acks: offsets.count_from(offset), ages })
    }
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
