//! All the servers, and what the requests to all of them have in common.

pub(crate) mod fan_out;
pub(crate) mod handshake;
pub(crate) mod loss_timers;
pub(crate) mod recovery;
pub(crate) mod voter;

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use lock_core::{Error, ErrorKind, Options, Result, backend::background_runtime};
use lock_redis::{Node, Response, Target};
use redis::FromRedisValue;
use tokio::{runtime::Handle, time};

use crate::{
    client::{
        fan_out::{Asked, indexed},
        handshake::{RunIds, VoterHandshake},
        voter::Voter,
    },
    protocol::{
        names::RedlockNames,
        scripts::{Reply, Request, Trusting},
    },
};

/// How long servers that are slower than a majority are waited for at least, unless the request timeout is very short.
const MOMENT: Duration = Duration::from_millis(10);

pub(crate) struct Servers {
    pub(crate) voters: Vec<Arc<Voter>>,
    pub(crate) run_ids: Arc<RunIds>,
    pub(crate) names: RedlockNames,
    /// The channel on which the waiters of this locker are told of their turn.
    pub(crate) channel: String,
    pub(crate) ttl: Duration,
    pub(crate) limit: Duration,
    pub(crate) runtime: Handle,
}

impl Servers {
    pub(crate) async fn connect(
        targets: Vec<Arc<Target>>,
        names: RedlockNames,
        options: &Options,
    ) -> Result<Self> {
        let runtime = background_runtime()?;
        let timing = options.check()?;
        let (ttl, limit) = (timing.ttl(), timing.request_timeout());
        let channel = names.channel();
        let trusting = Arc::new(Trusting::new(&names.trusting, &names.memory));
        let run_ids = Arc::<RunIds>::default();
        let voter = |(index, target): (usize, Arc<Target>)| {
            let (server, memory, earlier) = (target.server(), names.memory.clone(), names.earlier.clone());
            let (run_ids, trusting) = (Arc::clone(&run_ids), Arc::clone(&trusting));
            let handshake = VoterHandshake {
                index,
                server,
                run_ids,
                memory,
                earlier,
                trusting,
                ttl,
                has_checked_persistence: false.into(),
                found_no_vote: Arc::default(),
            };
            let (channel, format) = (channel.clone(), names.format());
            let node: Node =
                Node::new(target, limit, ttl, &runtime).with_inspect_only(options.is_inspect_only());
            Arc::new(Voter::new(node, limit, handshake, channel, format, runtime.clone()))
        };
        let voters: Vec<_> = targets.into_iter().enumerate().map(voter).collect();
        check_set(&voters)?;
        let servers = Self { voters, run_ids, names, channel, ttl, limit, runtime };
        servers.reach_majority().await?;
        Ok(servers)
    }

    async fn reach_majority(&self) -> Result<()> {
        let mut attempts: FuturesUnordered<_> = self.voters.iter().map(Voter::connect).collect();
        let started = time::Instant::now();
        let mut enough = pin!(time::sleep(self.limit));
        let mut reached = 0;
        let mut failures = Vec::new();
        loop {
            let attempt = tokio::select! {
                biased;
                attempt = attempts.next() => attempt,
                // Slow servers are connected to in the background.
                () = &mut enough, if reached >= self.majority() => None,
            };
            match attempt {
                Some(Ok(())) => {
                    reached += 1;
                    if reached == self.majority() {
                        // The other servers answer about as fast, unless they are silent, and may report an error that
                        // somebody has to repair.
                        let a_while = (8 * started.elapsed()).max(self.limit / 16);
                        enough.as_mut().reset((started + self.limit).min(time::Instant::now() + a_while));
                    }
                }
                // An error that does not pass by itself is returned at once, even if only one server reports it:
                // somebody has to act.
                Some(Err(error)) if !error.is_transient() => return Err(error),
                Some(Err(error)) => {
                    tracing::warn!(%error, "a server is unreachable and is skipped until it responds");
                    failures.push(error);
                }
                None if reached >= self.majority() => return Ok(()),
                None => return Err(self.unavailable(0, failures).without_effect()),
            }
        }
    }

    pub(crate) fn enumerated(&self) -> impl Iterator<Item = (usize, &Arc<Voter>)> {
        self.voters.iter().enumerate()
    }

    /// Sends a request about a hold to the servers that are worth asking.
    pub(crate) fn ask<T>(&self, request: Request) -> Asked<T>
    where
        T: FromRedisValue + Send + 'static,
    {
        let request = Arc::new(request);
        let asked = self.enumerated().zip(self.worth_asking()).filter(|(_, worth)| *worth);
        asked.map(|((index, voter), _)| indexed(index, Arc::clone(voter).ask(Arc::clone(&request)))).collect()
    }

    pub(crate) fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns for each server whether to ask it. Servers that have been silent lately are left out if the others are a
    /// majority.
    pub(crate) fn worth_asking(&self) -> Vec<bool> {
        let worth: Vec<_> = self.voters.iter().map(|voter| voter.is_worth_asking()).collect();
        let enough = worth.iter().filter(|worth| **worth).count() >= self.majority();
        if enough { worth } else { vec![true; self.voters.len()] }
    }

    pub(crate) fn patience(&self) -> Duration {
        self.voters[0].patience
    }

    /// Returns how long the other servers are waited for after a majority `took` so long: a few times that, and at most
    /// a quarter of the request timeout.
    pub(crate) fn a_while(&self, took: Duration) -> Duration {
        (8 * took + MOMENT).min(self.limit / 4)
    }

    /// Counts answers until a majority has said yes or no, and leaves the remaining requests to `rest`. `read` turns an
    /// answer into a yes, a no, or neither.
    pub(crate) async fn majority_of<T: Send + 'static>(
        &self,
        pending: Asked<T>,
        read: impl Fn(&Response<T>) -> Option<bool>,
        rest: impl FnOnce(Asked<T>),
    ) -> Result<bool> {
        self.majority_of_each(1, pending, |answer, _| read(answer), rest).await.remove(0)
    }

    /// Counts as [`majority_of`](Self::majority_of) does, for answers that each tell of `count` holds.
    pub(crate) async fn majority_of_each<T: Send + 'static>(
        &self,
        count: usize,
        mut pending: Asked<T>,
        read: impl Fn(&Response<T>, usize) -> Option<bool>,
        rest: impl FnOnce(Asked<T>),
    ) -> Vec<Result<bool>> {
        let decided = |(yes, no): &(usize, usize)| (*yes.max(no) >= self.majority()).then_some(yes > no);
        let mut votes = vec![(0, 0); count];
        let mut failures = Vec::new();
        let mut limit = pin!(time::sleep(self.patience()));
        pending.need(self.majority());
        loop {
            let reply = tokio::select! {
                biased;
                reply = pending.next() => reply,
                () = &mut limit => {
                    failures.extend((0..pending.len()).map(|_| Error::no_response(self.patience())));
                    None
                }
            };
            let Some((_, reply)) = reply else { break };
            match reply {
                Ok(answer) => {
                    for (index, (yes, no)) in votes.iter_mut().enumerate() {
                        match read(&answer, index) {
                            Some(true) => *yes += 1,
                            Some(false) => *no += 1,
                            None => {}
                        }
                    }
                }
                Err(error) => failures.push(error),
            }
            if votes.iter().all(|votes| decided(votes).is_some()) {
                rest(pending);
                return votes.iter().filter_map(decided).map(Ok).collect();
            }
        }
        let undecided = self.unavailable(0, failures);
        votes.iter().map(|votes| decided(votes).ok_or_else(|| undecided.clone())).collect()
    }

    /// Returns all answers, except from servers that are much slower than a majority of the answers that count.
    pub(crate) async fn collect<T: Send + 'static>(
        &self,
        mut pending: Asked<T>,
        counts: impl Fn(&T) -> bool,
    ) -> Vec<(usize, Reply<T>)> {
        let started = time::Instant::now();
        let (mut replies, mut counted) = (Vec::new(), 0);
        let mut limit = pin!(time::sleep_until(started + 8 * self.limit));
        loop {
            tokio::select! {
                biased;
                reply = pending.next() => {
                    let Some((index, reply)) = reply else { return replies };
                    counted += usize::from(reply.as_ref().is_ok_and(|answer| counts(&answer.value)));
                    replies.push((index, reply));
                    if counted == self.majority() {
                        limit.as_mut().reset(time::Instant::now() + self.a_while(started.elapsed()));
                    }
                }
                () = &mut limit => return replies,
            }
        }
    }

    /// Returns the error that says why there is no majority, with the last failure as the cause. Earlier failures are
    /// often from a minority that has been down for a while. Servers that lost their data have no vote. A rejection is
    /// quoted in the message, because the server responded and an operator has to act.
    pub(crate) fn unavailable(&self, forgot: usize, failures: Vec<Error>) -> Error {
        let (all, answered) = (self.voters.len(), |failure: &Error| failure.kind() != ErrorKind::Unavailable);
        let (refused, silent): (Vec<_>, Vec<_>) = failures.into_iter().partition(answered);
        let mut parts = Vec::new();
        if !silent.is_empty() {
            parts.push(format!("{} did not vote", silent.len()));
        }
        if forgot > 0 {
            parts.push(format!("{forgot} lost their data and cannot vote yet"));
        }
        if let Some(refusal) = refused.first() {
            parts.push(format!("{} rejected the request: {refusal}", refused.len()));
        }
        let kind = match refused.first() {
            Some(refusal) if refused.len() >= self.majority() => refusal.kind(),
            _ => ErrorKind::Unavailable,
        };
        if parts.is_empty() {
            parts.push("the votes are split".to_owned());
        }
        let message = format!(
            "no quorum among the {all} Redis servers: {}; a majority must be able to vote",
            parts.join(", ")
        );
        let error = Error::new(kind, message);
        match silent.into_iter().next_back() {
            Some(failure) => error.with_source(failure),
            None => error,
        }
    }
}

/// Checks that the number of servers is odd and at least three, and that no two servers are the same.
fn check_set(voters: &[Arc<Voter>]) -> Result<()> {
    let refuse = |reason: String| Err(Error::new(ErrorKind::InvalidInput, reason).without_effect());
    let count = voters.len();
    if count < 3 {
        return refuse(format!(
            "Redlock requires at least 3 servers, but got {count}; for a single Redis server, use lock-setnx"
        ));
    }
    if count.is_multiple_of(2) {
        return refuse(format!(
            "Redlock requires an odd number of servers: {count} tolerate no more failures than {}, and their \
             votes can tie",
            count - 1
        ));
    }
    for (index, voter) in voters.iter().enumerate() {
        if voters[..index].iter().any(|other| other.server() == voter.server()) {
            return refuse(format!(
                "{} is listed twice; Redlock requires independent servers",
                voter.server()
            ));
        }
    }
    Ok(())
}
