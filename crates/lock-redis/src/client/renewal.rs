//! Sends renewals, whose responses are useful even after the request timeout.
//!
//! A connection without a response may be half-open, or its server may be slow. A renewal handles both cases. It
//! retires the connection, so that the retry opens a new one, but it keeps waiting. A slow server may not accept a new
//! connection in time, so renewals also use the retired connection until it has been replaced.

use std::pin::pin;

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use lock_core::{
    Result,
    backend::{BootInstant, with_timeout},
};

use crate::{
    client::{Node, Request, Response, connection::Connection, quorum::Confirmation},
    protocol::scripts::Script,
};

impl Node {
    /// Like [`run_confirmed`](Self::run_confirmed), for a script that renews leases and returns a flag for each. The
    /// script must create nothing, because it may run several times, and after a cleanup.
    ///
    /// An unresponsive connection is replaced even if the future is never dropped.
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
        let retired = self.shared.connections.lock().awaiting_replacement(self.runtime_kind());
        let confirmation = Some(Confirmation::Majority);
        let request = Request { script, keys, arguments, is_unbatched: true, confirmation };
        let run = |connection: Connection| async move {
            redis::from_redis_value(connection.send(request).await.ok()?.ok()?).ok()
        };
        let mut copies: FuturesUnordered<_> = retired.into_iter().map(run).collect();
        let mut over_live = pin!(self.renew_over_live(request));
        let mut failure = None;
        loop {
            tokio::select! {
                biased;
                response = &mut over_live, if failure.is_none() => match response {
                    Ok(response) => return Ok(response),
                    Err(error) => failure = Some(error),
                },
                Some(response) = copies.next() => if let Some(value) = response {
                    return Ok(Response { value, repeated: true });
                },
            }
            if let Some(error) = failure.take_if(|_| copies.is_empty()) {
                return Err(error);
            }
        }
    }

    async fn renew_over_live(&self, request: Request<'_>) -> Result<Response<Vec<bool>>> {
        let runtime_kind = self.runtime_kind();
        let live = self.live(runtime_kind).await?;
        let sent = BootInstant::now();
        let mut response = pin!(self.run_on(runtime_kind, &live, request));
        // The retry starts after a whole request timeout, and must find the connection retired.
        let limit = self.shared.connector.request_timeout * 3 / 4;
        if let Ok(response) = with_timeout(limit, response.as_mut().map(Ok)).await {
            return self.parse(&live, response?);
        }
        self.shared.retire_if_unresponsive(&live, sent);
        self.parse(&live, response.await?)
    }
}
