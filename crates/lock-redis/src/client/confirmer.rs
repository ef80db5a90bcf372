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
};

use lock_core::{
    Error, Result,
    backend::{BootInstant, SharedAttempt, restart_timeout},
};
use redis::{RedisResult, Value};
use tokio::{runtime::Handle, task::yield_now};

use crate::client::{
    quorum::Confirmation,
    round::{Round, RoundSender},
};

/// The result of a script, or the reason why it doesn't count.
pub(crate) type Confirmed = Result<Value, Unconfirmed>;

pub(crate) struct Unconfirmed {
    pub(crate) error: Error,
    /// Is set if the response only lacks acknowledgments, which may still arrive.
    pub(super) pending: Option<Box<Pending>>,
}

/// A response that counts once a majority has acknowledged the write of `round`.
pub(super) struct Pending {
    confirmer: Arc<Confirmer>,
    round: Arc<Round>,
    value: Value,
}

pub(crate) struct Confirmer {
    sender: RoundSender,
    in_flight: SharedAttempt<RedisResult<NumberedRound>>,
    next_round: AtomicU64,
    /// Whether a grant is waiting for the next round, which must then list the replicas.
    is_grant_waiting: AtomicBool,
    acks_to_await: AtomicUsize,
    /// Whether a grant is likely to count. If not, an acquire checks first, so that it needs no cleanup.
    expects_grants: AtomicBool,
    lacks_majority: AtomicBool,
}

type NumberedRound = (u64, Result<Arc<Round>>);

impl Confirmer {
    /// Creates a confirmer in the current runtime.
    pub(super) fn new(sender: RoundSender) -> Arc<Self> {
        Arc::new(Self {
            sender,
            in_flight: SharedAttempt::new(Handle::current()),
            next_round: AtomicU64::new(0),
            is_grant_waiting: AtomicBool::new(false),
            acks_to_await: AtomicUsize::new(0),
            expects_grants: AtomicBool::new(false),
            lacks_majority: AtomicBool::new(false),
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
            && let (Err(error), _) = self.confirm(confirmation, BootInstant::now()).await?
        {
            return Ok(Err(Unconfirmed { error: error.without_effect(), pending: None }));
        }
        let sent = BootInstant::now();
        let value = script.await?;
        if is_acquire && !matches!(value, Value::BulkString(_)) {
            return Ok(Ok(value));
        }
        restart_timeout();
        let (Err(error), round) = self.confirm(confirmation, sent).await? else { return Ok(Ok(value)) };
        let pending = |round| Box::new(Pending { confirmer: Arc::clone(self), round, value });
        Ok(Err(Unconfirmed { error, pending: round.filter(|_| !is_acquire).map(pending) }))
    }

    /// Confirms the responses that have arrived. Also returns the first round that covers them.
    async fn confirm(
        self: &Arc<Self>,
        confirmation: Confirmation,
        sent: BootInstant,
    ) -> RedisResult<(Result<()>, Option<Arc<Round>>)> {
        let mut first_round = None;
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
                    first_round.get_or_insert_with(|| Arc::clone(round));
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
            return Ok((result, first_round));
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
        let sent = BootInstant::now();
        let round =
            self.sender.send(awaited_acks, self.is_grant_waiting.swap(false, Ordering::Relaxed)).await?;
        if let Ok(Round { quorum, .. }) = &round {
            self.acks_to_await.store(quorum.acks_to_await(BootInstant::now().since(sent)), Ordering::Relaxed);
        }
        Ok(round)
    }
}

impl Pending {
    /// Returns the response once a majority has confirmed it, or `None` if the connection fails or the server is no
    /// longer a primary. There is no timeout. `reason` is why the response hasn't counted so far.
    pub(super) async fn wait(self, reason: Error) -> Option<Value> {
        let Self { confirmer, round, value } = self;
        confirmer.sender.warn_of_late_renewal(&reason);
        confirmer.sender.await_majority(&round).await.map(|()| value)
    }
}
