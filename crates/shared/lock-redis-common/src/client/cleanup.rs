//! Ensures that a cleanup runs after every request of its claim that may still arrive.
//!
//! A connection can become unresponsive with an acquire in flight, and deliver it when the network recovers. If the
//! cleanup only used a new connection, it could run first, and the delayed acquire would then block the key until its
//! lease expires. Redis executes the requests of each connection in order, so the cleanup is sent over every connection
//! that may carry the acquire:
//!
//! - Usually, that is a single live connection. The cleanup is sent there, and its response is enough.
//! - If other connections may carry the acquire too, or if that response is late, copies are also sent over those
//!   connections, and over the live connection of the current runtime.
//! - That live connection must respond. The others get a short time, but don't have to respond: if one of them ever
//!   delivers the acquire, it delivers the cleanup right after it.
//!
//! Only one copy finds something to clean up, and it may be any of them. The result therefore combines all responses,
//! and reports whether one is missing.

use std::pin::pin;

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use lock_core::{
    Result,
    backend::{BootInstant, restart_timeout},
};

use crate::{
    client::{Node, Request, Response},
    protocol::scripts::Script,
};

/// A script with its keys and its arguments.
pub type ScriptCall<'a> = (&'a Script, &'a [&'a str], &'a [&'a str]);

#[derive(Default)]
struct CombinedFlags {
    flags: u8,
    /// Whether a copy got no response. It may still have cleaned something up.
    is_incomplete: bool,
}

impl CombinedFlags {
    fn add(&mut self, flags: Option<u8>) {
        self.flags |= flags.unwrap_or_default();
        self.is_incomplete |= flags.is_none();
    }
}

/// Returns the flags in a response. Returns `None` if there is no response, or if an earlier attempt, whose response
/// was lost, may have done the cleanup.
fn flags(response: Result<Response<u8>>) -> Option<u8> {
    response.ok().and_then(|response| (response.value != 0 || !response.repeated).then_some(response.value))
}

impl Node {
    /// Cleans up a claim that started at `since`, after all of its requests that may still arrive. Runs `cleanup` if
    /// they all used one connection. Otherwise runs `rejecting_cleanup`, which also makes the server reject delayed
    /// requests.
    ///
    /// # Errors
    ///
    /// As [`run_everywhere`](Self::run_everywhere).
    ///
    /// # Cancel safety
    ///
    /// As [`run_everywhere`](Self::run_everywhere).
    pub async fn clean_up(
        &self,
        since: BootInstant,
        cleanup: ScriptCall<'_>,
        rejecting_cleanup: ScriptCall<'_>,
    ) -> Result<Response<u8>> {
        let mut combined = Response { value: 0, repeated: false };
        loop {
            let is_ordered = self.keeps_order_since(since);
            let (script, keys, arguments) = if is_ordered { cleanup } else { rejecting_cleanup };
            let response = self.run_everywhere(since, script, keys, arguments).await?;
            combined.value |= response.value;
            combined.repeated |= response.repeated;
            // If the connection was lost in the meantime, the cleanup may have overtaken a delayed request.
            if !is_ordered || self.keeps_order_since(since) {
                return Ok(combined);
            }
            restart_timeout();
        }
    }

    /// Runs a script over the live connection, and over every other one that may have an abandoned request from after
    /// `since`. Succeeds once the live connection has responded and the others have responded, failed or timed out. On
    /// each connection, the script is executed after that request, whenever the connection recovers.
    ///
    /// The script returns flags, and only its first execution finds something to do. The result combines the flags of
    /// all executions.
    ///
    /// # Errors
    ///
    /// The errors of [`run`](Self::run) over the live connection.
    ///
    /// # Cancel safety
    ///
    /// As [`run`](Self::run).
    pub async fn run_everywhere(
        &self,
        since: BootInstant,
        script: &Script,
        keys: &[&str],
        arguments: &[&str],
    ) -> Result<Response<u8>> {
        let limit = self.shared.connector.request_timeout;
        let current = self.runtime_kind();
        let (ordered, others) = {
            let mut connections = self.shared.connections.lock();
            let ordered = connections.cleanup_runtime(since, current);
            (ordered, connections.others_with_abandoned(since, ordered, self.shared.ttl))
        };
        // In a batch, the cleanup would wait for earlier responses on a connection that may be unresponsive.
        let request = Request { script, keys, arguments, is_unbatched: true };
        let mut combined = CombinedFlags::default();
        let mut over_others = FuturesUnordered::<BoxFuture<'_, Option<u8>>>::new();
        if ordered != current {
            let mut over_ordered = Box::pin(self.run_over(ordered, request));
            match self.timeout(limit / 2, &mut over_ordered).await {
                Ok(response) if others.is_empty() => return response,
                Ok(response) => combined.add(flags(response)),
                // That connection makes no progress while the application blocks its runtime.
                Err(_) => over_others.push(over_ordered.map(flags).boxed()),
            }
        }
        for connection in others {
            over_others.push(async move { connection.run(script, keys, arguments).await.ok() }.boxed());
        }
        let mut over_live = pin!(self.run_over::<u8>(current, request));
        let live = loop {
            tokio::select! {
                biased;
                Some(flags) = over_others.next() => combined.add(flags.inspect(|_| restart_timeout())),
                live = &mut over_live => break live?,
            }
        };
        let rest = async {
            while let Some(flags) = over_others.next().await {
                combined.add(flags);
            }
        };
        let timed_out = self.timeout(limit / 4, rest).await.is_err();
        Ok(Response {
            value: live.value | combined.flags,
            repeated: live.repeated || combined.is_incomplete || timed_out,
        })
    }
}
