//! Batches the requests of concurrent claims into one statement.

use std::{pin::pin, sync::Arc};

use lock_core::{
    __private::PerRuntime,
    Error, ErrorKind, Result,
    backend::{Batches, Effect, OwnerHex, Unbatched, with_timeout},
};
use tokio::runtime::Handle;
use tokio_postgres::Row;

use crate::{
    client::{Response, Server, connection::Param, pool::Connections},
    error::is_lock_timeout,
    protocol::{lineage::source, statements::Statement},
};

/// The server executes the statements of a connection one at a time, and the overhead of a statement equals the cost of
/// thirty claims in it.
const MAX_BATCHES_IN_FLIGHT: usize = 1;

/// A response wakes several callers. If the first one sent its next request unbatched, the others would wait behind it.
const MAX_UNBATCHED: usize = 0;

/// The values that identify a claim in a statement.
#[derive(Clone)]
pub(crate) struct ClaimArgs {
    pub(crate) name: String,
    pub(crate) owner: OwnerHex,
    /// Whether its batch can have other claims on the same key, which the statements for readers and cleanups accept.
    pub(crate) may_repeat_key: bool,
}

/// The part of a response that concerns one claim. `row` is `None` if the statement returned no row for it.
#[derive(Clone, Copy)]
pub(crate) struct ClaimResponse<T> {
    pub(crate) row: Option<T>,
    /// Whether the request was sent more than once. The earlier copy may have been executed too, or may be later.
    pub(crate) resent: bool,
}

/// The response to an acquire. A grant has the token and its source. A rejection has no token, and the time in ms
/// until the holder's lease expires.
pub(crate) type AcquireRow = (Option<i64>, Option<i64>);

pub(crate) fn acquire_row(row: &Row) -> AcquireRow {
    match row.get(1) {
        Some(token) => (Some(token), source(row.get(2), row)),
        None => (None, row.get(2)),
    }
}

/// A statement that accepts many claims. New claims are collected while the previous batch is in flight.
pub(crate) struct BatchedStatement<T> {
    sender: Arc<Sender<T>>,
    /// Each runtime collects its own claims, because the background must not wait for the application's threads.
    batches: PerRuntime<ClaimBatches<T>>,
}

type ClaimBatches<T> = Arc<Batches<ClaimArgs, Result<ClaimResponse<T>>>>;

struct Sender<T> {
    server: Arc<Server>,
    statement: Statement,
    /// The TTL in ms, if the statement has such a parameter.
    ttl: Option<i32>,
    parse_row: fn(&Row) -> T,
}

impl<T: Copy + Send + 'static> BatchedStatement<T> {
    pub(crate) fn new(
        server: &Arc<Server>,
        statement: &Statement,
        ttl: Option<i32>,
        parse_row: fn(&Row) -> T,
    ) -> Self {
        let sender =
            Arc::new(Sender { server: Arc::clone(server), statement: statement.clone(), ttl, parse_row });
        let batches = |runtime: &Handle| -> ClaimBatches<T> {
            let sender = Arc::clone(&sender);
            Batches::with_max_in_flight(
                MAX_BATCHES_IN_FLIGHT,
                runtime.clone(),
                MAX_UNBATCHED,
                move |claims: Vec<ClaimArgs>| Box::pin(Arc::clone(&sender).send_batch(claims)),
            )
        };
        Self { batches: server.connections.runtimes.map(batches), sender }
    }

    pub(crate) fn submit(&self, claim: ClaimArgs) -> impl Future<Output = Result<ClaimResponse<T>>> {
        let batches: Option<&ClaimBatches<T>> = self.batches.caller_if_current().or_else(|| {
            // Without a connection, the background runtime may have shut down, and a batch would never complete.
            self.sender.server.connections.current_main().map(|_| self.batches.background())
        });
        self.submit_to(batches, claim)
    }

    /// Like [`submit`](Self::submit), but also forms batches during an outage, when cleanups pile up.
    pub(crate) async fn submit_cleanup(&self, claim: ClaimArgs) -> Result<ClaimResponse<T>> {
        self.submit_to(Some(self.batches.background()), claim).await
    }

    async fn submit_to(
        &self,
        batches: Option<&ClaimBatches<T>>,
        claim: ClaimArgs,
    ) -> Result<ClaimResponse<T>> {
        let connections: &Connections = &self.sender.server.connections;
        let key: Option<&str> = (!claim.may_repeat_key).then_some(&claim.name);
        let unbatched: Option<Unbatched<'_, _, _>> = match batches {
            Some(batches) => {
                match connections
                    .progress()
                    .follow_and_restart(pin!(batches.submit(key, || claim.clone())))
                    .await
                {
                    Ok(response) => return response,
                    Err(unbatched) => Some(unbatched),
                }
            }
            None => None,
        };
        // Boxed so that it doesn't enlarge the future of every batched request.
        let response = Box::pin(self.sender.send(&[claim])).await?.remove(0);
        if let Some(unbatched) = unbatched {
            unbatched.finish();
        }
        Ok(response)
    }

    /// Sends these claims in one statement, and returns their responses in the same order.
    pub(crate) async fn send_all(&self, claims: &[ClaimArgs]) -> Result<Vec<ClaimResponse<T>>> {
        self.sender.send(claims).await
    }
}

/// Returns whether the server has executed nothing, for a reason that may only apply to one claim.
fn may_concern_one_claim(error: &Error) -> bool {
    error.effect() == Effect::None && (!error.is_transient() || is_lock_timeout(error))
}

impl<T: Copy> Sender<T> {
    /// Returns `None` if each claim must be sent again separately.
    async fn send_batch(self: Arc<Self>, claims: Vec<ClaimArgs>) -> Option<Vec<Result<ClaimResponse<T>>>> {
        // The callers wait no longer than this.
        match with_timeout(self.server.request_timeout(), self.send(&claims)).await {
            Ok(responses) => Some(responses.into_iter().map(Ok).collect()),
            // No copy of the batch can still arrive.
            Err(error) if may_concern_one_claim(&error) && claims.len() > 1 => None,
            Err(error) => Some(vec![Err(error.with_server(self.server.name())); claims.len()]),
        }
    }

    async fn send(&self, claims: &[ClaimArgs]) -> Result<Vec<ClaimResponse<T>>> {
        // Sorted, so that no two statements wait for each other's new rows.
        let mut sorted: Vec<_> = (0..claims.len()).collect();
        sorted.sort_unstable_by_key(|index| &claims[*index].name);
        let names = Param::Texts(sorted.iter().map(|index| claims[*index].name.clone()).collect());
        let owners = Param::Texts(sorted.iter().map(|index| (*claims[*index].owner).to_owned()).collect());
        let params: Arc<[Param]> = [names, owners].into_iter().chain(self.ttl.map(Param::Int)).collect();
        // If one claim's row stays locked, the others must not keep waiting with it.
        let retries_if_blocked = self.statement.retries_if_blocked && claims.len() == 1;
        let statement = Statement { retries_if_blocked, ..self.statement.clone() };
        let Response { rows, resent } = self.server.query(&statement, params).await?;
        let mut responses = vec![ClaimResponse { row: None, resent }; claims.len()];
        for row in rows {
            let number = usize::try_from(row.get::<_, i32>(0)).ok().and_then(|number| number.checked_sub(1));
            let Some(index) = number.and_then(|number| sorted.get(number)) else {
                let message = "the server's response refers to a lock that was not in the request";
                return Err(Error::new(ErrorKind::Unexpected, message).with_server(self.server.name()));
            };
            responses[*index].row = Some((self.parse_row)(&row));
        }
        Ok(responses)
    }
}
