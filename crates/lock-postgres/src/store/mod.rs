//! The lock algorithm: [`PostgresStore`] implements [`LeaseStore`] with one row per key.

pub(crate) mod acquire;
pub(crate) mod queue;
pub(crate) mod sweep;
pub(crate) mod wait;

use std::{fmt, sync::Arc, time::Duration};

use lock_core::{
    Capabilities, Error, ErrorKind, FencingToken, Key, Options, Result, Scope, TokenOrder, Waiting,
    backend::{
        AcquireReply, Claim, Inspect, LeaseStore, LeaseTiming, PermitQueue, ReleaseListener, Released,
        Renewal, WaitingStore, background_runtime,
    },
};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, SemaphorePermit},
};

use crate::{
    client::{
        Response, Server,
        batch::{AcquireRow, BatchedStatement, ClaimArgs, ClaimResponse},
        connection::Param,
        pool::Connections,
        table::{Setup, Table},
    },
    config::Target,
    permits::{MAX_PERMITS, PermitQueues},
    protocol::{
        names::{self, Prefix},
        statements::{Statement, Statements},
    },
    store::{
        queue::{ContendedKeys, Queue},
        sweep::Sweeper,
    },
};

/// Stores locks as rows of a table. Applications use it through [`PostgresLocker`](crate::PostgresLocker).
pub struct PostgresStore {
    pub(crate) server: Arc<Server>,
    pub(crate) prefix: Prefix,
    pub(crate) statements: Arc<Statements>,
    exclusive: Mode,
    shared: Mode,
    /// The exclusive acquires of callers that don't wait, and so must not keep readers out.
    pub(crate) try_acquires: BatchedStatement<AcquireRow>,
    /// Makes shared grants durable, and returns their tokens.
    pub(crate) confirmations: BatchedStatement<i64>,
    /// Reads the grants that notifications have reported.
    grants: BatchedStatement<AcquireRow>,
    pub(crate) contended: ContendedKeys,
    permit_queues: PermitQueues,
    sweeper: Sweeper,
    undo_permits: Semaphore,
}

/// How many cancelled acquires are cleaned up concurrently. Each needs its own durable commit, and a connection
/// executes its statements in order, so other requests would otherwise wait behind all of them.
const MAX_UNDOS: usize = 2;

/// The requests for either exclusive or shared locks.
pub(crate) struct Mode {
    pub(crate) acquires: BatchedStatement<AcquireRow>,
    /// Returns the token of each lock that was renewed.
    renewals: BatchedStatement<Option<i64>>,
    releases: BatchedStatement<()>,
    verify: Statement,
    pub(crate) queue: Queue,
}

impl PostgresStore {
    pub(crate) async fn connect(target: Target, options: &Options, setup: Setup) -> Result<Self> {
        let timing: LeaseTiming = options.check()?;
        let prefix = Prefix::new(options.prefix())?;
        let background: Handle = background_runtime()?;
        let statements = Arc::new(Statements::new(target.schema()));
        let name = target.server();
        let timeout = timing.request_timeout();
        let setup = if options.is_inspect_only() { Setup::InspectOnly } else { setup };
        let table = Table::new(name.clone(), target.schema(), setup, timing.ttl());
        let connections = Connections::new(target, table, timeout, &background);
        connections.main().await?;
        let server = Arc::new(Server::new(connections, name, timeout));
        let sweeper = Sweeper::new(&statements.sweep);
        if setup == Setup::Automatic {
            sweeper.start(&server).await;
        }
        let ttl = Some(i32::try_from(timing.ttl().as_millis()).expect("at most a day"));
        let acquires = |statement: &Statement| {
            BatchedStatement::new(&server, statement, ttl, |row| (row.get(1), row.get(2)))
        };
        let mode = |[acquire, renew, release, verify]: [&Statement; 4], is_reader: bool| Mode {
            acquires: acquires(acquire),
            renewals: BatchedStatement::new(&server, renew, ttl, |row| row.get(1)),
            releases: BatchedStatement::new(&server, release, None, |_| ()),
            verify: verify.clone(),
            queue: Queue::new(&server, &statements, timing, is_reader, options.has_direct_handoff()),
        };
        let sql: &Statements = &statements;
        Ok(Self {
            shared: mode(
                [&sql.acquire_shared, &sql.renew_shared, &sql.release_shared, &sql.verify_shared],
                true,
            ),
            exclusive: mode([&sql.acquire, &sql.renew, &sql.release, &sql.verify], false),
            contended: ContendedKeys::new(),
            try_acquires: acquires(&sql.try_acquire),
            confirmations: BatchedStatement::new(&server, &sql.confirm_shared, None, |row| row.get(1)),
            grants: BatchedStatement::new(&server, &sql.confirm_grant, None, |row| (row.get(1), row.get(2))),
            permit_queues: PermitQueues::new(&server, &statements, &prefix),
            sweeper,
            undo_permits: Semaphore::new(MAX_UNDOS),
            server,
            prefix,
            statements,
        })
    }

    fn claim_args(&self, claim: &Claim) -> ClaimArgs {
        ClaimArgs {
            name: self.prefix.name(claim.key()),
            owner: claim.owner().hex(),
            is_shared: claim.is_shared(),
        }
    }

    pub(crate) fn mode(&self, claim: &Claim) -> &Mode {
        if claim.is_shared() { &self.shared } else { &self.exclusive }
    }

    /// Sends a statement whose parameters are the name, the owner id and, optionally, a text.
    async fn query_claim(
        &self,
        statement: &Statement,
        claim: &ClaimArgs,
        text: Option<&str>,
    ) -> Result<Response> {
        let params: Arc<[Param]> =
            [&*claim.name, &*claim.owner].into_iter().chain(text).map(Param::from).collect();
        self.server.query(statement, params).await
    }

    /// Renews claims that are all in `mode`, and returns their results in order.
    async fn renew_batch(&self, mode: &Mode, claims: &[&Claim]) -> Vec<Result<Renewal>> {
        if claims.is_empty() {
            return Vec::new();
        }
        let args: Vec<_> = claims.iter().map(|claim| self.claim_args(claim)).collect();
        match mode.renewals.send_all(&args).await {
            Ok(responses) => {
                if responses.iter().any(|response| response.row.is_none()) {
                    // The table may have been replaced, and a holder may be the only client that knows the old one.
                    let server = Arc::clone(&self.server);
                    self.server
                        .connections
                        .runtimes
                        .background()
                        .spawn(async move { server.connections.recheck_table().await });
                }
                let to_renewal = |(response, claim): (ClaimResponse<Option<i64>>, &&Claim)| {
                    Ok(Renewal::of(has_token(claim, response.row.flatten()), claim.ttl()))
                };
                responses.into_iter().zip(claims).map(to_renewal).collect()
            }
            Err(error) => vec![Err(error); claims.len()],
        }
    }
}

/// Returns whether the guard of `claim` has the `stored` token; see [`Claim::token`].
fn has_token(claim: &Claim, stored: Option<i64>) -> bool {
    stored.is_some_and(|stored| claim.token() == Some(FencingToken::new(stored.cast_unsigned())))
}

impl LeaseStore for PostgresStore {
    fn capabilities(&self) -> Capabilities {
        let waiting = if self.server.table().has_queue() { Waiting::Fifo } else { Waiting::Notified };
        Capabilities::new(Scope::Servers, waiting, TokenOrder::ServerData)
            .with_runs()
            .with_shared_locks()
            .with_max_permits(MAX_PERMITS)
    }

    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        self.sweeper.start_if_due(&self.server);
        if claim.is_shared() {
            // Boxed so that it doesn't enlarge the future of every exclusive acquire.
            Box::pin(self.server.require_current_functions("shared locks", Duration::ZERO)).await?;
        }
        let args = self.claim_args(claim);
        if claim.waits() && self.server.table().has_queue() {
            self.acquire_or_queue(claim, &args).await
        } else {
            self.acquire_without_queue(claim, &args).await
        }
    }

    async fn confirm_grant(&self, claim: &Claim) -> Result<Option<FencingToken>> {
        // The row may come from an acquire whose wait for a standby was cancelled.
        if claim.may_be_delayed() {
            return Ok(None);
        }
        let is_known_table = self.server.table().begin_acquire();
        let (token, table) = self.grants.submit(self.claim_args(claim)).await?.row.unwrap_or_default();
        Ok(token.filter(|_| is_known_table(table)).map(|token| FencingToken::new(token.cast_unsigned())))
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal> {
        self.renew_all(&[claim]).await.remove(0)
    }

    fn renews_at_once(&self) -> usize {
        256
    }

    async fn renew_all(&self, claims: &[&Claim]) -> Vec<Result<Renewal>> {
        let (readers, writers): (Vec<&Claim>, Vec<&Claim>) =
            claims.iter().partition(|claim| claim.is_shared());
        let mut writers = self.renew_batch(&self.exclusive, &writers).await.into_iter();
        let mut readers = self.renew_batch(&self.shared, &readers).await.into_iter();
        claims
            .iter()
            .filter_map(|claim| if claim.is_shared() { readers.next() } else { writers.next() })
            .collect()
    }

    async fn release(&self, claim: &Claim) -> Result<Released> {
        let released = self.mode(claim).releases.submit(self.claim_args(claim)).await?;
        if claim.may_be_delayed() {
            self.undo(claim).await?;
        }
        match released {
            ClaimResponse { row: Some(()), .. } => Ok(Released::Freed),
            ClaimResponse { resent: false, .. } => Ok(Released::NotOwner),
            ClaimResponse { resent: true, .. } => {
                let message = "the connection was interrupted during the release; the lock is released, but \
                               it may have been lost before that";
                Err(Error::new(ErrorKind::Unavailable, message).with_server(self.server.name()))
            }
        }
    }

    async fn undo(&self, claim: &Claim) -> Result<()> {
        let args = self.claim_args(claim);
        let mode = self.mode(claim);
        mode.queue.inbox.forget(&args.name, claim.owner());
        if claim.may_be_delayed() {
            // Only a release offers a permit to the queue of its semaphore.
            if claim.key().permit().is_some() {
                mode.releases.submit(args.clone()).await?;
            }
            let permit: SemaphorePermit<'_> = self.undo_permits.acquire().await.expect("it is never closed");
            self.query_claim(&self.statements.undo, &args, None).await?;
            drop(permit);
            // `undo.sql` has stopped delayed copies from joining a group, but doesn't remove a share.
            if !claim.is_shared() {
                return Ok(());
            }
        } else if claim.is_shared() && claim.waits() {
            // Only the release of an exclusive lock removes a claim from the queue. Its batches need distinct keys.
            self.exclusive.releases.submit(ClaimArgs { is_shared: false, ..args.clone() }).await?;
        }
        mode.releases.submit(args).await.map(drop)
    }

    async fn verify(&self, claim: &Claim) -> Result<bool> {
        let Response { rows, .. } =
            self.query_claim(&self.mode(claim).verify, &self.claim_args(claim), None).await?;
        Ok(has_token(claim, rows.first().map(|row| row.get(0))))
    }

    async fn write_record(&self, claim: &Claim, text: &str) -> Result<bool> {
        let response =
            self.query_claim(&self.statements.write_record, &self.claim_args(claim), Some(text)).await?;
        if response.resent && response.rows.is_empty() {
            let message = "the connection was interrupted while writing the run history; the write may have \
                           taken effect";
            return Err(Error::new(ErrorKind::Unavailable, message).with_server(self.server.name()));
        }
        Ok(!response.rows.is_empty())
    }

    async fn read_record(&self, key: &Key) -> Result<Option<String>> {
        let response =
            self.server.query(&self.statements.read_record, [Param::Text(self.prefix.name(key))]).await?;
        Ok(response.rows.first().and_then(|row| row.get(0)))
    }

    async fn write_card(&self, process: &str, client_info: &str, lifetime: Duration) -> Result<()> {
        let name = names::client_info(process);
        let ttl_ms = i32::try_from(lifetime.as_millis()).unwrap_or(i32::MAX);
        self.server
            .query(&self.statements.put_info, [Param::Text(name), client_info.into(), Param::Int(ttl_ms)])
            .await
            .map(drop)
    }

    fn inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }

    fn permit_queue(&self) -> Option<&dyn PermitQueue> {
        Some(&self.permit_queues)
    }
}

impl WaitingStore for PostgresStore {
    fn listener(&self, key: &Key) -> impl ReleaseListener {
        self.exclusive.queue.inbox.listener(self.prefix.name(key))
    }

    fn shared_listener(&self, key: &Key) -> impl ReleaseListener {
        self.shared.queue.inbox.listener(self.prefix.name(key))
    }
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresStore").field("server", &self.server.name()).finish_non_exhaustive()
    }
}
