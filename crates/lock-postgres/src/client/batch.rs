//! Requests for many claims at once.

use std::{sync::Arc, time::Duration};

use lock_core::{
    Error, ErrorKind, Result,
    backend::{Batches, Effect, OwnerHex, PerRuntime, Unbatched},
};
use tokio::{runtime::Handle, time};
use tokio_postgres::Row;

use crate::{
    client::{Response, Server, connection::Param, pool::Connections},
    protocol::statements::Statement,
};

/// How many batches are under way. The server executes the statements of a connection in turn, and a statement costs as
/// much as thirty claims in it. So none goes out alone either: callers that an answer woke would wait for the first.
const MOST_UNDER_WAY: usize = 1;
const MOST_ALONE: usize = 0;

#[derive(Clone)]
pub(crate) struct Named {
    pub(crate) name: String,
    pub(crate) owner: OwnerHex,
    pub(crate) is_shared: bool,
}

/// What the row of a claim says in an answer, if there is a row.
#[derive(Clone, Copy)]
pub(crate) struct Told<T> {
    pub(crate) row: Option<T>,
    /// Whether a copy of the request went unheard, and may have been executed too, or may be later.
    pub(crate) repeated: bool,
}

/// The response to an acquire. A grant has the token and the id of the table. A rejection has no token, and the time in
/// ms until the holder's lease expires.
pub(crate) type Asked = (Option<i64>, Option<i64>);

/// A statement for many claims, which are collected while others are under way.
pub(crate) struct Requests<T> {
    sender: Arc<Sender<T>>,
    /// Each runtime collects its own claims, because the background must not wait for the application's threads.
    batches: PerRuntime<Claims<T>>,
}

type Claims<T> = Arc<Batches<Named, Result<Told<T>>>>;

struct Sender<T> {
    server: Arc<Server>,
    statement: Statement,
    /// The TTL in ms, if the statement has such a parameter.
    ttl: Option<i32>,
    read: fn(&Row) -> T,
}

impl<T: Copy + Send + 'static> Requests<T> {
    pub(crate) fn new(
        server: &Arc<Server>,
        statement: &Statement,
        ttl: Option<i32>,
        read: fn(&Row) -> T,
    ) -> Self {
        let sender = Arc::new(Sender { server: Arc::clone(server), statement: statement.clone(), ttl, read });
        let batches = |runtime: &Handle| -> Claims<T> {
            let sender: Arc<Sender<T>> = Arc::clone(&sender);
            Batches::with_max_in_flight(
                MOST_UNDER_WAY,
                runtime.clone(),
                MOST_ALONE,
                move |claims: Vec<Named>| Box::pin(Arc::clone(&sender).send_batch(claims)),
            )
        };
        Self { batches: server.connections.runtimes.map(batches), sender }
    }

    pub(crate) async fn ask(&self, claim: Named) -> Result<Told<T>> {
        let connections: &Connections = &self.sender.server.connections;
        // The functions for readers accept several claims on one key.
        let key: Option<&str> = (!claim.is_shared).then_some(&claim.name);
        let batches: Option<&Claims<T>> = self.batches.caller_if_current().or_else(|| {
            // Without a connection the background runtime may have ended, and a batch would never be answered.
            connections.current_main().map(|_| self.batches.background())
        });
        let _alone: Option<Unbatched<'_, _, _>> = match batches {
            Some(batches) => match batches.submit(key, || claim.clone()).await {
                Ok(told) => return told,
                Err(alone) => Some(alone),
            },
            None => None,
        };
        Ok(self.sender.send(&[claim]).await?.remove(0))
    }

    /// Sends these claims together, and returns what is told of each, in their order.
    pub(crate) async fn ask_all(&self, claims: &[Named]) -> Result<Vec<Told<T>>> {
        self.sender.send(claims).await
    }
}

/// Returns whether the server has refused the request for good, and executed nothing.
fn is_refusal(error: &Error) -> bool {
    error.effect() == Effect::None && !error.is_transient()
}

impl<T: Copy> Sender<T> {
    /// Returns `None` if each claim must be sent again separately.
    async fn send_batch(self: Arc<Self>, claims: Vec<Named>) -> Option<Vec<Result<Told<T>>>> {
        // The callers wait no longer than this.
        let limit: Duration = self.server.request_timeout();
        let no_response = |_| Err(Error::no_response(limit).with_server(self.server.name()));
        match time::timeout(limit, self.send(&claims)).await.unwrap_or_else(no_response) {
            Ok(told) => Some(told.into_iter().map(Ok).collect()),
            // One claim may be the cause. No copy of the batch can still arrive.
            Err(error) if is_refusal(&error) && claims.len() > 1 => None,
            Err(error) => Some(vec![Err(error); claims.len()]),
        }
    }

    async fn send(&self, claims: &[Named]) -> Result<Vec<Told<T>>> {
        // Sorted, so that no two statements wait for each other's new rows.
        let mut sorted: Vec<_> = (0..claims.len()).collect();
        sorted.sort_unstable_by_key(|index| &claims[*index].name);
        let names: Param = Param::Texts(sorted.iter().map(|index| claims[*index].name.clone()).collect());
        let owners: Param =
            Param::Texts(sorted.iter().map(|index| (*claims[*index].owner).to_owned()).collect());
        let params: Arc<[Param]> = [names, owners].into_iter().chain(self.ttl.map(Param::Int)).collect();
        let Response { rows, repeated } = self.server.query(&self.statement, params).await?;
        let mut told = vec![Told { row: None, repeated }; claims.len()];
        for row in rows {
            let number = usize::try_from(row.get::<_, i32>(0)).ok().and_then(|number| number.checked_sub(1));
            let Some(index) = number.and_then(|number| sorted.get(number)) else {
                let message = "the server's response refers to a lock that was not in the request";
                return Err(Error::new(ErrorKind::Unexpected, message).with_server(self.server.name()));
            };
            told[*index].row = Some((self.read)(&row));
        }
        Ok(told)
    }
}
