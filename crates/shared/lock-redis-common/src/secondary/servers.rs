//! Connects to the servers, and counts their votes.

use std::sync::Arc;

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use lock_core::{
    __private::ExpiringMap,
    Error, ErrorKind, Options, Result,
    backend::{BoxFuture, Claim, Effect, background_runtime},
};
use tokio::time::{self, Instant};

use crate::{
    client::{
        Node,
        connect::Handshake,
        connection::Connection,
        voting::{self, RunIds, Votes},
    },
    config::{Target, failover::FailoverSettings},
    error::invalid_input,
    protocol::info::fields,
    secondary::request::{Action, PLAIN, Server},
};

pub(super) struct Servers(Vec<Arc<Server>>);

impl Servers {
    pub(super) async fn connect(targets: Vec<Target>, options: &Options) -> Result<Self> {
        options.reject_offline_start("a secondary lock")?;
        let (timing, runtime) = (options.check()?, background_runtime()?);
        if targets.is_empty() {
            return Err(invalid_input(
                "the secondary lock has no Redis servers; list those that the other library uses",
            ));
        }
        if targets.iter().any(|target| target.failover != FailoverSettings::default()) {
            let message =
                "another library's lock isn't protected against failovers; remove replicas and max_ttl";
            return Err(Error::new(ErrorKind::Unsupported, message).without_effect());
        }
        let (request_timeout, run_ids) = (timing.request_timeout(), Arc::default());
        let server = |(index, target): (usize, Target)| {
            let check = ServerCheck { index, run_ids: Arc::clone(&run_ids) };
            // Most requests come from the background runtime, so the caller's runtime needs no connection.
            let _entered = runtime.enter();
            let node = Node::new(Arc::new(target), request_timeout, timing.ttl(), &runtime);
            let node = node.with_script(&PLAIN).with_handshake(check);
            Arc::new(Server { index, node, request_timeout, warned: ExpiringMap::default() })
        };
        let servers: Vec<_> = targets.into_iter().enumerate().map(server).collect();
        voting::check_distinct(servers.iter().map(|server| server.node.server()))?;
        let attempts = servers.iter().map(|server| server.node.connect()).collect();
        voting::connect_majority(attempts, request_timeout).await?;
        Ok(Self(servers))
    }

    /// Sends a request to all servers, and counts their votes until shortly after the outcome is known.
    pub(super) async fn send(&self, action: Action, claim: &Claim) -> Round {
        let started = Instant::now();
        let mut round = Round { votes: Votes::of(self.0.len()), failures: Vec::new() };
        let mut pending = FuturesUnordered::new();
        for server in &self.0 {
            let (server, has_others) = (Arc::clone(server), self.0.len() > 1);
            pending.push(Arc::clone(&server).vote(action, claim).map(move |vote| {
                if let Err(error) = &vote
                    && has_others
                    && server.should_warn(None)
                {
                    tracing::warn!(%error, "a Redis server of the secondary lock cannot vote");
                }
                vote
            }));
        }
        let mut deadline = None;
        while let Some(vote) = match deadline {
            Some(deadline) => time::timeout_at(deadline, pending.next()).await.unwrap_or_default(),
            None => pending.next().await,
        } {
            match vote {
                Ok(is_yes) => round.votes.count(is_yes),
                Err(error) => round.failures.push(error),
            }
            if deadline.is_none() && round.votes.outcome().is_some() {
                // Every request waits this long for an unresponsive server, so the limit is half of Redlock's.
                let grace_period = voting::grace_period(started.elapsed(), self.0[0].request_timeout / 2);
                deadline = Some(Instant::now() + grace_period);
            }
        }
        // An unfinished acquire is dropped, because it could otherwise be sent after the release.
        if action != Action::Acquire && !pending.is_empty() {
            tokio::spawn(pending.count());
        }
        round
    }
}

/// The responses to one request.
pub(super) struct Round {
    votes: Votes,
    failures: Vec<Error>,
}

impl Round {
    /// Returns whether a majority has voted without deciding the outcome.
    pub(super) fn is_split(&self) -> bool {
        let Votes { total, yes, no } = self.votes;
        self.votes.outcome().is_none() && yes + no >= voting::majority(total)
    }

    pub(super) fn effect(&self) -> Effect {
        let may_have_votes = self.votes.no + self.failures.len() < self.votes.total;
        let effect = if may_have_votes { Effect::Possible } else { Effect::None };
        self.failures.iter().map(Error::effect).fold(effect, Effect::and)
    }

    /// Returns whether a majority voted yes. Fails if that depends on the servers that didn't vote.
    pub(super) fn outcome(mut self) -> Result<bool> {
        let effect = self.effect();
        self.votes.outcome().ok_or_else(|| match self.votes.total {
            1 => self.failures.remove(0),
            total => voting::no_quorum(total, 0, self.failures).with_effect(effect),
        })
    }
}

/// Rejects a server that is listed under two names.
struct ServerCheck {
    index: usize,
    run_ids: Arc<RunIds>,
}

impl Handshake for ServerCheck {
    fn run<'a>(&'a self, _: &'a Connection, info: Option<&'a str>) -> BoxFuture<'a, Result<()>> {
        let registered = fields(info, "run_id").try_for_each(|id| self.run_ids.register(self.index, id));
        Box::pin(async { registered })
    }
}
