//! Sends renewals, whose responses are useful even after the request timeout.
//!
//! A connection without a response may be half-open, or its server may be slow. A renewal handles both cases. It
//! retires the connection, so that the retry opens a new one, but it keeps waiting. A slow server may not accept a new
//! connection in time, so renewals also use the retired connection until it has been replaced.
//!
//! While a renewal waits for a late response, it keeps retrying over a new connection.

use std::{pin::pin, sync::Arc};

use futures_util::{FutureExt, StreamExt, future::ready, stream::FuturesUnordered};
use lock_core::{
    __private::without_timeout_restarts,
    Result,
    backend::{BootInstant, BoxFuture, with_timeout},
};
use redis::Value;
use tokio::time;

use crate::{
    client::{Node, Request, Response, pool::LiveConnection},
    protocol::scripts::Script,
};

/// The copies of a request whose responses may still count.
type Copies<'a> = FuturesUnordered<BoxFuture<'a, Option<Value>>>;

impl Node {
    /// Like [`run`](Self::run), for a script that renews leases and returns a flag for each. The
    /// script must create nothing, because it may run several times, and after a cleanup.
    ///
    /// This waits for a late response until the future is dropped. An unresponsive connection is
    /// replaced even before that.
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run).
    ///
    /// # Cancel safety
    ///
    /// The script may or may not be executed.
    pub async fn renew(
        &self,
        script: &Script,
        keys: &[&str],
        arguments: &[&str],
    ) -> Result<Response<Vec<bool>>> {
        let request = Request { script, keys, arguments, is_unbatched: true };
        let mut copies = Copies::new();
        if self.own_connection().is_none() {
            let retired = self.shared.connections.lock().awaiting_replacement();
            let send = |retired: Arc<LiveConnection>| async move {
                match retired.connection.send(request).await {
                    Ok(value) => Some(value),
                    // A server with replicas renews nothing until a client has proven that it is still the primary.
                    Err(error) => self.pass_gate(&retired, request, error).await.ok(),
                }
            };
            copies.extend(retired.into_iter().map(|retired| send(retired).boxed()));
            let fall_back = async {
                let is_fallback =
                    |live: &Arc<LiveConnection>| self.own_connection().is_none_or(|own| own.id != live.id);
                let fallback = self.live(self.runtime_kind()).await.ok().filter(is_fallback)?;
                Some(self.renew_over(&fallback, request).await.ok()?.value)
            };
            copies.push(fall_back.boxed());
        }

        let mut result = self.attempt_renewal(request, &mut copies).await;
        // The engine must still time out, so that it reports the failure and notices when the lease has expired.
        without_timeout_restarts(async {
            while let Err(error) = result {
                tokio::select! {
                    biased;
                    response = first_response(&mut copies) => return response.ok_or(error),
                    // why: the engine has the same delay after a renewal that fails quickly.
                    () = time::sleep(self.shared.connector.request_timeout / 4) => {}
                }
                tracing::debug!(%error, "retrying a renewal that may still get a late response");
                result = self.attempt_renewal(request, &mut copies).await;
            }
            result
        })
        .await
    }

    /// Sends the request over this runtime's connection, unless one of the `copies` succeeds first.
    async fn attempt_renewal(
        &self,
        request: Request<'_>,
        copies: &mut Copies<'_>,
    ) -> Result<Response<Vec<bool>>> {
        let attempt = async {
            let live = match self.own_connection() {
                Some(live) => live,
                None => Box::pin(self.open(self.runtime_kind(), None)).await?,
            };
            self.renew_over(&live, request).await.map(|response| (live, response))
        };
        let (live, response) = tokio::select! {
            biased;
            attempt = attempt => attempt?,
            Some(response) = first_response(copies) => return Ok(response),
        };
        self.parse(&live, response)
    }

    fn own_connection(&self) -> Option<Arc<LiveConnection>> {
        self.shared.connections.lock().live(self.runtime_kind()).cloned()
    }

    async fn renew_over(&self, live: &Arc<LiveConnection>, request: Request<'_>) -> Result<Response<Value>> {
        let sent = BootInstant::now();
        let mut response = pin!(self.run_on(self.runtime_kind(), live, request));
        // The retry starts after a whole request timeout, and must find the connection retired.
        let limit = self.shared.connector.request_timeout * 3 / 4;
        if let Ok(response) = with_timeout(limit, response.as_mut().map(Ok)).await {
            return response;
        }
        self.shared.retire_if_unresponsive(live, sent);
        response.await
    }
}

/// Returns the first response that counts, or `None` if all copies have failed.
async fn first_response(copies: &mut Copies<'_>) -> Option<Response<Vec<bool>>> {
    let mut responses =
        copies.filter_map(|value| ready(value.and_then(|value| redis::from_redis_value(value).ok())));
    Some(Response { value: responses.next().await?, repeated: true })
}
