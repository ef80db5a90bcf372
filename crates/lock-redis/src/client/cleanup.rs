//! How an undo gets behind every request of its claim that may still arrive.
//!
//! A connection can go silent with an acquire on the way, and deliver the acquire when the network recovers. If the
//! undo went over a new connection only, it could be executed first, and the late acquire would then hold the key for
//! nobody until its lease ends. So a copy of the undo goes over every connection that may carry the acquire, and Redis
//! executes the requests of each connection in order:
//!
//! - Usually only a single live connection may carry the acquire. The undo goes there, and the answer is enough.
//! - If other connections may carry the acquire too, or that answer is late, copies also go over these connections, and
//!   over the live connection for requests from here.
//! - The answer of that live connection is needed. The other connections are given a short while, but need not answer:
//!   if one of them ever delivers the acquire, the undo comes right behind.
//!
//! Only one copy finds something to undo, and it may be any of them. So the result combines all answers, and says
//! whether a copy went unheard.

use std::pin::pin;

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use lock_core::{Result, backend::BootInstant};

use crate::{
    client::{Node, Request, Response},
    protocol::scripts::Script,
};

/// A script with its keys and its arguments.
pub type ScriptCall<'a> = (&'a Script, &'a [&'a str], &'a [&'a str]);

#[derive(Default)]
struct FoundFlags {
    flags: u8,
    /// Whether a copy has no answer, and may have found something all the same.
    is_open: bool,
}

impl FoundFlags {
    fn hear(&mut self, flags: Option<u8>) {
        self.flags |= flags.unwrap_or_default();
        self.is_open |= flags.is_none();
    }
}

/// Returns the flags in the answer to a copy. `None` if there is no answer, or if an earlier copy may have found
/// something and was not heard.
fn flags(answer: Result<Response<u8>>) -> Option<u8> {
    answer.ok().and_then(|answer| (answer.value != 0 || !answer.repeated).then_some(answer.value))
}

impl Node {
    /// Cleans up a claim that started at `since`, after all of its requests that may still arrive. Runs `ending` if
    /// they all used one connection. Otherwise runs `refusing`, which also makes the server reject delayed requests.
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
        ending: ScriptCall<'_>,
        refusing: ScriptCall<'_>,
    ) -> Result<Response<u8>> {
        let mut ended = Response { value: 0, repeated: false };
        loop {
            let is_ordered = self.keeps_order_since(since);
            let (script, keys, arguments) = if is_ordered { ending } else { refusing };
            let answer = self.run_everywhere(since, script, keys, arguments).await?;
            ended.value |= answer.value;
            ended.repeated |= answer.repeated;
            // If the connection was lost meanwhile, the end may have gone over another, ahead of a late copy.
            if !is_ordered || self.keeps_order_since(since) {
                return Ok(ended);
            }
        }
    }

    /// Runs a script over the live connection, and over every other one that may have an unanswered request from after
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
        let (limit, here) = (self.shared.dialer.request_timeout, self.lane());
        let (behind, others) = {
            let mut connections = self.shared.connections.lock();
            let behind = connections.lane_behind(since, here);
            (behind, connections.others_open_since(since, behind, self.shared.ttl))
        };
        // Collected, a copy would wait for answers over a connection that may be silent.
        let request = Request { script, keys, arguments, goes_alone: true };
        let mut found = FoundFlags::default();
        let mut over_others = FuturesUnordered::<BoxFuture<'_, Option<u8>>>::new();
        if behind != here {
            let mut over_it = Box::pin(self.run_over(behind, request));
            match self.timeout(limit / 2, &mut over_it).await {
                Ok(answer) if others.is_empty() => return answer,
                Ok(answer) => found.hear(flags(answer)),
                // While the program computes, nothing drives that connection.
                Err(_) => over_others.push(over_it.map(flags).boxed()),
            }
        }
        for mut connection in others {
            over_others.push(async move { connection.run(script, keys, arguments).await.ok() }.boxed());
        }
        let mut over_live = pin!(self.run_over::<u8>(here, request));
        let live = loop {
            tokio::select! {
                biased;
                Some(flags) = over_others.next() => found.hear(flags),
                live = &mut over_live => break live?,
            }
        };
        let rest = async {
            while let Some(flags) = over_others.next().await {
                found.hear(flags);
            }
        };
        let is_rest_late = self.timeout(limit / 4, rest).await.is_err();
        Ok(Response {
            value: live.value | found.flags,
            repeated: live.repeated || found.is_open || is_rest_late,
        })
    }
}
