//! Sends requests about slots to all servers. None is skipped, because any of them may need to catch up.

use std::{
    future,
    sync::{Arc, LazyLock},
};

use futures_util::StreamExt;
use lock_core::{Error, Result, backend::restart_timeout};
use lock_redis_common::Script;
use redis::{FromRedisValue, ParsingError, Value};

use crate::{
    client::{
        Servers,
        fan_out::{FanOut, indexed},
        recovery::DataLossRecovery,
        voter::Voter,
    },
    protocol::scripts::{DATA_LOST, INCLUDES, Reply, Request},
};

lock_redis_common::scripts! {
    includes: INCLUDES;
    pub(crate) static PREPARE = "prepare.lua";
    pub(crate) static ACCEPT = "accept.lua";
    pub(crate) static LEARN = "learn.lua";
    pub(crate) static REGISTERS = "registers.lua";
    pub(crate) static SCAN = "scan.lua";
    pub(crate) static PUT_COPIES = "put_copies.lua";
    pub(crate) static DROP_COPY = "drop_copy.lua";
}

/// The response of a slot script: a status such as "yes", a text, and for some scripts a list. If the status is
/// [`DATA_LOST`], the server can't vote and the text is its loss ID.
pub(super) struct SlotReply {
    pub(super) status: String,
    pub(super) text: String,
    pub(super) list: Vec<String>,
}

impl SlotReply {
    pub(super) fn is_yes(&self) -> bool {
        self.status == "yes"
    }
}

impl FromRedisValue for SlotReply {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let mut parts = Vec::<Value>::from_redis_value(value)?.into_iter();
        let mut next = || parts.next().ok_or("the response has no status and value");
        let status = String::from_redis_value(next()?)?;
        let text = String::from_redis_value(next()?)?;
        let list = parts.next().map_or(Ok(Vec::new()), Vec::from_redis_value)?;
        Ok(Self { status, text, list })
    }
}

/// The servers' responses to one request.
#[derive(Default)]
pub(super) struct SlotResponses {
    /// Where to report the servers that have lost their data.
    pub(super) recovery: Option<Arc<DataLossRecovery>>,
    pub(super) replies: Vec<SlotReply>,
    pub(super) failures: Vec<Error>,
}

impl SlotResponses {
    pub(super) fn record(&mut self, index: usize, reply: Reply<SlotReply>) {
        match reply.map(|response| response.value) {
            Ok(reply) => {
                if let Some(recovery) = self.recovery.as_ref().filter(|_| reply.status == DATA_LOST) {
                    recovery.report_loss(index, &reply.text);
                }
                self.replies.push(reply);
            }
            Err(error) => self.failures.push(error),
        }
    }

    pub(super) fn count(&self, status: &str) -> usize {
        self.replies.iter().filter(|reply| reply.status == status).count()
    }

    /// Returns an error that explains why there is no quorum.
    pub(super) fn unavailable(self, servers: &Servers) -> Error {
        servers.unavailable(self.count(DATA_LOST), self.failures)
    }

    /// Returns the "yes" replies, or an error if they are not a majority.
    pub(super) fn require_majority(self, servers: &Servers) -> Result<Vec<SlotReply>> {
        if self.count("yes") < servers.majority() {
            return Err(self.unavailable(servers));
        }
        Ok(self.replies.into_iter().filter(SlotReply::is_yes).collect())
    }
}

impl Servers {
    /// Creates a request whose only key is the metadata hash; see `check_metadata.lua`.
    pub(super) fn metadata_request(
        &self,
        script: &'static LazyLock<Script>,
        arguments: Vec<String>,
    ) -> Request {
        Request { script, keys: vec![self.names.metadata.clone()], arguments }
    }

    pub(super) fn broadcast<T>(&self, request: Request) -> FanOut<T>
    where
        T: FromRedisValue + Send + 'static,
    {
        let request = Arc::new(request);
        let send = |(index, voter): (usize, &Arc<Voter>)| {
            let (voter, response) = (Arc::clone(voter), voter.request(&request));
            indexed(index, async move { voter.with_timeout(response).await })
        };
        self.enumerated().map(send).collect()
    }

    /// Sends `request` to all servers, and passes each reply to `on_response` until it returns `true` or none is left.
    ///
    /// The remaining requests continue in the background, because a server that hasn't loaded the script needs a second
    /// request, and a server that misses the change may block other clients.
    pub(super) async fn broadcast_until<T>(
        &self,
        request: Request,
        mut on_response: impl FnMut(usize, Reply<T>) -> bool,
    ) -> bool
    where
        T: FromRedisValue + Send + 'static,
    {
        let mut pending = self.broadcast(request);
        while let Some((index, reply)) = pending.next().await {
            if on_response(index, reply) {
                self.runtime.spawn(pending.for_each(|_| future::ready(())));
                restart_timeout();
                return true;
            }
        }
        false
    }
}
