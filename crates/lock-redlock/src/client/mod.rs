//! Connects to the servers, sends requests to all of them, and waits for a quorum.

pub(crate) mod fan_out;
mod handshake;
pub(crate) mod loss_timers;
mod membership;
pub(crate) mod recovery;
pub(crate) mod voter;

use std::{iter, pin::pin, sync::Arc, time::Duration};

use futures_util::StreamExt;
use lock_core::{
    Error, ErrorKind, Options, Result,
    backend::{LockerContext, background_runtime, restart_timeout, with_timeout},
};
use lock_redis_common::{
    Gate, Node, Response, Target,
    voting::{self, RunIds, Votes},
};
use redis::FromRedisValue;
use tokio::{runtime::Handle, time};

use crate::{
    client::{
        fan_out::{FanOut, indexed},
        handshake::VoterHandshake,
        voter::Voter,
    },
    protocol::{
        names::{IDENTITY, RedlockNames},
        scripts::{ACQUIRE, ADOPT, GuardedScripts, Reply, Request},
    },
};

/// The servers of one locker, and the settings that all requests to them share.
pub(crate) struct Servers {
    pub(crate) voters: Vec<Arc<Voter>>,
    pub(crate) run_ids: Arc<RunIds>,
    pub(crate) names: RedlockNames,
    /// The pub/sub channel on which this locker's waiters are notified.
    pub(crate) channel: String,
    pub(crate) ttl: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) runtime: Handle,
}

impl Servers {
    pub(crate) async fn connect(
        targets: Vec<Arc<Target>>,
        names: RedlockNames,
        options: &Options,
        context: &LockerContext,
    ) -> Result<Self> {
        let runtime = background_runtime()?;
        let timing = options.check()?;
        let ttl = timing.ttl();
        let request_timeout = timing.request_timeout();
        let channel = names.channel();
        let guarded_scripts = Arc::new(GuardedScripts::new(&names.guarded_scripts, &names.metadata));
        let run_ids = Arc::<RunIds>::default();
        let voter = |(index, target): (usize, Arc<Target>)| {
            let handshake = VoterHandshake {
                index,
                server: target.server(),
                run_ids: Arc::clone(&run_ids),
                metadata: names.metadata.clone(),
                v0_prefixes: names.v0_prefixes.clone(),
                guarded_scripts: Arc::clone(&guarded_scripts),
                ttl,
                found_no_vote: Arc::default(),
            };
            let gate = Gate::new(&target, options)?;
            let mut node = Node::new(target, request_timeout, ttl, &runtime)
                .with_gate(gate)
                .with_inspect_only(options.is_inspect_only());
            let sharded_metadata = names.metadata_for(true);
            if names.metadata != sharded_metadata {
                node =
                    node.with_sharding_check(&["HMGET", &sharded_metadata, &format!("{IDENTITY} accepted")]);
            }
            if let Some(info) = context.client_info.clone() {
                node = node.with_client_info(info, &names.prefix, &[&ACQUIRE, &ADOPT], &[]);
            }
            Ok(Arc::new(Voter::new(
                node,
                request_timeout,
                handshake,
                channel.clone(),
                names.format(),
                runtime.clone(),
            )))
        };
        let voters: Vec<_> = targets.into_iter().enumerate().map(voter).collect::<Result<_>>()?;
        validate_servers(&voters)?;
        voting::connect_majority(voters.iter().map(Voter::connect).collect(), request_timeout).await?;
        Ok(Self { voters, run_ids, names, channel, ttl, request_timeout, runtime })
    }

    pub(crate) fn enumerated(&self) -> impl Iterator<Item = (usize, &Arc<Voter>)> {
        self.voters.iter().enumerate()
    }

    /// Sends a request to the [selected](Self::select_servers) servers.
    pub(crate) fn send<T>(&self, request: Request) -> FanOut<T>
    where
        T: FromRedisValue + Send + 'static,
    {
        self.send_with(request, Voter::send)
    }

    /// Like [`send`](Self::send), but calls `send` for each server.
    pub(crate) fn send_with<T, F>(
        &self,
        request: Request,
        send: impl Fn(Arc<Voter>, Arc<Request>) -> F,
    ) -> FanOut<T>
    where
        T: Send + 'static,
        F: Future<Output = Reply<T>> + Send + 'static,
    {
        let request = Arc::new(request);
        let recipients = self.enumerated().zip(self.select_servers()).filter(|(_, selected)| *selected);
        recipients
            .map(|((index, voter), _)| indexed(index, send(Arc::clone(voter), Arc::clone(&request))))
            .collect()
    }

    pub(crate) fn majority(&self) -> usize {
        voting::majority(self.voters.len())
    }

    /// Returns, for each server, whether to send it a request. Servers that were recently unresponsive are skipped if
    /// the others form a majority.
    pub(crate) fn select_servers(&self) -> Vec<bool> {
        let selected: Vec<_> = self.voters.iter().map(|voter| voter.should_contact()).collect();
        let enough = selected.iter().filter(|selected| **selected).count() >= self.majority();
        if enough { selected } else { vec![true; self.voters.len()] }
    }

    pub(crate) fn server_timeout(&self) -> Duration {
        self.voters[0].server_timeout
    }

    pub(crate) fn grace_period(&self, elapsed: Duration) -> Duration {
        voting::grace_period(elapsed, self.request_timeout)
    }

    /// Waits until a majority agrees on yes or no, and passes the remaining requests to `finish_rest`. `read` maps a
    /// response to yes, no, or neither.
    pub(crate) async fn majority_of<T: Send + 'static>(
        &self,
        pending: FanOut<T>,
        read: impl Fn(&Response<T>) -> Option<bool>,
        finish_rest: impl FnOnce(FanOut<T>),
    ) -> Result<bool> {
        self.majority_of_each(1, Duration::ZERO, pending, |response, _| read(response), finish_rest)
            .await
            .remove(0)
    }

    /// Like [`majority_of`](Self::majority_of), for responses that each cover `count` locks. While all of them are
    /// undecided, timeouts are ignored for `min_wait`.
    pub(crate) async fn majority_of_each<T: Send + 'static>(
        &self,
        count: usize,
        min_wait: Duration,
        mut pending: FanOut<T>,
        read: impl Fn(&Response<T>, usize) -> Option<bool>,
        finish_rest: impl FnOnce(FanOut<T>),
    ) -> Vec<Result<bool>> {
        let mut votes = vec![Votes::of(self.voters.len()); count];
        let mut failures = Vec::new();
        let started = time::Instant::now();
        loop {
            let count_votes = async {
                while let Some((_, reply)) = pending.next().await {
                    match reply {
                        Ok(response) => {
                            for (index, votes) in votes.iter_mut().enumerate() {
                                if let Some(is_yes) = read(&response, index) {
                                    votes.count(is_yes);
                                }
                            }
                        }
                        Err(error) => failures.push(error),
                    }
                    if votes.iter().all(|votes| votes.outcome().is_some()) {
                        return Ok(true);
                    }
                }
                Ok(false)
            };
            match with_timeout(self.server_timeout(), count_votes).await {
                Ok(true) => {
                    restart_timeout();
                    finish_rest(pending);
                    return votes.iter().filter_map(Votes::outcome).map(Ok).collect();
                }
                Ok(false) => break,
                Err(timeout) => {
                    let is_open = failures.len() < self.majority()
                        && votes.iter().all(|votes| votes.outcome().is_none());
                    if !is_open || started.elapsed() >= min_wait {
                        failures.extend(iter::repeat_n(timeout, pending.len()));
                        break;
                    }
                }
            }
        }
        let undecided = self.unavailable(0, failures);
        votes.iter().map(|votes| votes.outcome().ok_or_else(|| undecided.clone())).collect()
    }

    /// Collects all replies. Once a majority has sent a response that `counts`, the others only get a grace period.
    pub(crate) async fn collect<T: Send + 'static>(
        &self,
        pending: FanOut<T>,
        counts: impl Fn(&T) -> bool,
    ) -> Vec<(usize, Reply<T>)> {
        self.collect_with_grace(pending, Duration::ZERO, counts).await
    }

    /// Like [`collect`](Self::collect), but the grace period is at least `min_grace`.
    pub(crate) async fn collect_with_grace<T: Send + 'static>(
        &self,
        mut pending: FanOut<T>,
        min_grace: Duration,
        counts: impl Fn(&T) -> bool,
    ) -> Vec<(usize, Reply<T>)> {
        let started = time::Instant::now();
        let mut replies = Vec::new();
        let mut counted = 0;
        let mut timeout = pin!(time::sleep_until(started + 8 * self.request_timeout));
        loop {
            tokio::select! {
                biased;
                reply = pending.next() => {
                    let Some((index, reply)) = reply else { return replies };
                    counted += usize::from(reply.as_ref().is_ok_and(|response| counts(&response.value)));
                    replies.push((index, reply));
                    if counted == self.majority() {
                        restart_timeout();
                        let grace = self.grace_period(started.elapsed()).max(min_grace);
                        timeout.as_mut().reset(time::Instant::now() + grace);
                    }
                }
                () = &mut timeout => return replies,
            }
        }
    }

    /// Returns the [`voting::no_quorum`] error for these servers.
    pub(crate) fn unavailable(&self, data_lost: usize, failures: Vec<Error>) -> Error {
        voting::no_quorum(self.voters.len(), data_lost, failures)
    }
}

/// Checks that the number of servers is odd and at least three, and that no two servers are the same.
fn validate_servers(voters: &[Arc<Voter>]) -> Result<()> {
    let invalid = |reason: String| Err(Error::new(ErrorKind::InvalidInput, reason).without_effect());
    let count = voters.len();
    if count < 3 {
        return invalid(format!(
            "Redlock requires at least 3 servers, but got {count}; for a single Redis server, use lock-setnx"
        ));
    }
    if count.is_multiple_of(2) {
        return invalid(format!(
            "Redlock requires an odd number of servers: {count} tolerate no more failures than {}, and their \
             votes can tie",
            count - 1
        ));
    }
    voting::check_distinct(voters.iter().map(|voter| voter.server()))
}
