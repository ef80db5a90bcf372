//! Connects to the servers, and counts their votes.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use lock_core::{
    Error, ErrorKind, Options, Result,
    backend::{BoxFuture, Claim, Effect, ExpiringMap, background_runtime},
};
use parking_lot::Mutex;
use tokio::time::{self, Instant};

use crate::{
    client::{Node, connect::Handshake, connection::Connection},
    config::Target,
    error::invalid_input,
    protocol::info::fields,
    secondary::request::{Action, PLAIN, Server},
};

/// The minimum time to wait for servers that are slower than the majority, unless the request timeout is very short.
const MIN_GRACE_PERIOD: Duration = Duration::from_millis(10);

const DUPLICATE: &str = "two of the URLs lead to the same server; Redlock requires independent servers";

pub(super) struct Servers(Vec<Arc<Server>>);

impl Servers {
    pub(super) async fn connect(targets: Vec<Target>, options: &Options) -> Result<Self> {
        let (timing, runtime) = (options.check()?, background_runtime()?);
        if targets.is_empty() {
            return Err(invalid_input(
                "the secondary lock has no Redis servers; list those that the other library uses",
            ));
        }
        targets.iter().try_for_each(|target| target.reject_failover_mode("another library's lock"))?;
        let mut seen = HashSet::new();
        if let Some(target) = targets.iter().find(|target| !seen.insert(target.server())) {
            return Err(invalid_input(DUPLICATE).with_server(&target.server()));
        }
        let (timeout, run_ids) = (timing.request_timeout(), Arc::default());
        let server = |(index, target): (usize, Target)| {
            let accepts_eviction = target.accepts_eviction.into();
            let check =
                ServerCheck { server: target.server(), run_ids: Arc::clone(&run_ids), accepts_eviction };
            // Most requests come from the background runtime, so the caller's runtime needs no connection.
            let _entered = runtime.enter();
            let node = Node::new(Arc::new(target.accepting_eviction()), timeout, timing.ttl(), &runtime);
            let node = node.with_script(&PLAIN).with_handshake(check);
            // The votes must be counted before the caller's timeout expires.
            Arc::new(Server { index, node, timeout: timeout - timeout / 8, warned: ExpiringMap::default() })
        };
        let servers = Self(targets.into_iter().enumerate().map(server).collect());
        let (votes, _) =
            servers.count(|server| async move { server.node.connect().await.map(|()| true) }).await;
        match votes.failures.iter().find(|error| !error.is_transient() || error.kind() == ErrorKind::Auth) {
            Some(permanent) => Err(permanent.clone()),
            None => votes.outcome().map(|_| servers).map_err(Error::without_effect),
        }
    }

    pub(super) async fn send(&self, action: Action, claim: &Claim) -> Votes {
        let (votes, rest) = self.count(|server| server.vote(action, claim)).await;
        // An unfinished acquire is dropped, because it could otherwise be sent after the release.
        if action != Action::Acquire && votes.unfinished() > 0 {
            tokio::spawn(rest);
        }
        votes
    }

    /// Counts votes until shortly after the outcome is known. Also returns a future that finishes the other requests.
    async fn count<F: Future<Output = Result<bool>> + Send + 'static>(
        &self,
        request: impl Fn(Arc<Server>) -> F,
    ) -> (Votes, BoxFuture<'static, ()>) {
        let started = Instant::now();
        let mut votes = Votes { total: self.0.len(), yes: 0, no: 0, failures: Vec::new() };
        let mut pending = FuturesUnordered::new();
        for server in &self.0 {
            let (server, has_others) = (Arc::clone(server), votes.total > 1);
            pending.push(request(Arc::clone(&server)).map(move |vote| {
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
                Ok(true) => votes.yes += 1,
                Ok(false) => votes.no += 1,
                Err(error) => votes.failures.push(error),
            }
            if deadline.is_none() && votes.is_decided() {
                let grace_period = (8 * started.elapsed() + MIN_GRACE_PERIOD).min(self.0[0].timeout / 8);
                deadline = Some(Instant::now() + grace_period);
            }
        }
        (votes, Box::pin(pending.count().map(drop)))
    }
}

pub(super) struct Votes {
    total: usize,
    yes: usize,
    no: usize,
    failures: Vec<Error>,
}

impl Votes {
    fn unfinished(&self) -> usize {
        self.total - self.yes - self.no - self.failures.len()
    }

    fn is_decided(&self) -> bool {
        2 * self.yes > self.total || 2 * self.no >= self.total
    }

    /// Returns whether a majority has voted without deciding the outcome.
    pub(super) fn is_split(&self) -> bool {
        !self.is_decided() && 2 * (self.yes + self.no) > self.total
    }

    pub(super) fn effect(&self) -> Effect {
        let effect = if self.yes + self.unfinished() > 0 { Effect::Possible } else { Effect::None };
        self.failures.iter().map(Error::effect).fold(effect, Effect::and)
    }

    /// Returns whether a majority voted yes. Fails if that depends on the servers that didn't vote.
    pub(super) fn outcome(self) -> Result<bool> {
        if self.is_decided() {
            return Ok(2 * self.yes > self.total);
        }
        let effect = self.effect();
        // The error is only permanent if the permanent failures alone prevent a majority.
        let (mut transient, mut permanent): (Vec<_>, Vec<_>) =
            self.failures.into_iter().partition(Error::is_transient);
        let error = transient.pop().filter(|_| 2 * permanent.len() < self.total).or_else(|| permanent.pop());
        Err(error.expect("the outcome is decided if every server has voted").with_effect(effect))
    }
}

/// Rejects a server that is listed under two names. Eviction is only a warning, because the other library already has
/// that risk.
struct ServerCheck {
    server: String,
    /// The server that first reported each run ID.
    run_ids: Arc<Mutex<HashMap<String, String>>>,
    accepts_eviction: AtomicBool,
}

impl Handshake for ServerCheck {
    fn run<'a>(&'a self, _: &'a Connection, info: Option<&'a str>) -> BoxFuture<'a, Result<()>> {
        if let Some(policy) = fields(info, "maxmemory_policy").find(|policy| *policy != "noeviction")
            && !self.accepts_eviction.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                server = self.server,
                policy,
                "the server may evict secondary locks that are held; set maxmemory-policy to noeviction, or accept \
                 the risk by adding ?accept_eviction=true to the URL"
            );
        }
        let is_duplicate = fields(info, "run_id").any(|id| {
            *self.run_ids.lock().entry(id.to_owned()).or_insert_with(|| self.server.clone()) != self.server
        });
        Box::pin(async move { if is_duplicate { Err(invalid_input(DUPLICATE)) } else { Ok(()) } })
    }
}
