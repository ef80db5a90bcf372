//! Requests about slots, which go to all servers: each server may lag behind, so none is left out.

use std::{
    future,
    sync::{Arc, LazyLock},
};

use futures_util::StreamExt;
use lock_core::{Error, Result};
use lock_redis::Script;
use redis::{FromRedisValue, ParsingError, Value};

use crate::{
    client::{
        Servers,
        fan_out::{Asked, indexed},
        recovery::AmnesiaRecovery,
        voter::Voter,
    },
    protocol::scripts::{Reply, Request, scripts},
};

scripts! {
    PREPARE = "prepare.lua",
    ACCEPT = "accept.lua",
    LEARN = "learn.lua",
    REGISTERS = "registers.lua",
    CENSUS = "scan.lua",
    PUT_COPIES = "put_copies.lua",
    ADOPT = "adopt.lua",
    DROP_COPY = "drop_copy.lua",
}

/// What a server says: a word such as "yes", a text, and for some scripts a list. The word "forgot", with the mark of
/// the loss, means that the server has no vote.
pub(super) struct Said {
    pub(super) word: String,
    pub(super) text: String,
    pub(super) list: Vec<String>,
}

impl Said {
    pub(super) fn is_yes(&self) -> bool {
        self.word == "yes"
    }
}

impl FromRedisValue for Said {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let mut parts = Vec::<Value>::from_redis_value(value)?.into_iter();
        let mut next = || parts.next().ok_or("the response has no status and value");
        let (word, text) = (String::from_redis_value(next()?)?, String::from_redis_value(next()?)?);
        let list = parts.next().map_or(Ok(Vec::new()), Vec::from_redis_value)?;
        Ok(Self { word, text, list })
    }
}

/// The answers to one request.
#[derive(Default)]
pub(super) struct Answers {
    /// Told which servers have lost their data.
    pub(super) recovery: Option<Arc<AmnesiaRecovery>>,
    pub(super) said: Vec<Said>,
    pub(super) failures: Vec<Error>,
}

impl Answers {
    pub(super) fn hear(&mut self, index: usize, reply: Reply<Said>) {
        match reply.map(|answer| answer.value) {
            Ok(said) => {
                if let Some(recovery) = self.recovery.as_ref().filter(|_| said.word == "forgot") {
                    recovery.notice(index, &said.text);
                }
                self.said.push(said);
            }
            Err(error) => self.failures.push(error),
        }
    }

    pub(super) fn count(&self, word: &str) -> usize {
        self.said.iter().filter(|said| said.word == word).count()
    }

    /// Returns the error that says why there is no majority.
    pub(super) fn unavailable(self, servers: &Servers) -> Error {
        servers.unavailable(self.count("forgot"), self.failures)
    }

    /// Returns the answers of the servers that have a vote, which must be a majority.
    pub(super) fn of_majority(self, servers: &Servers) -> Result<Vec<Said>> {
        if self.count("yes") < servers.majority() {
            return Err(self.unavailable(servers));
        }
        Ok(self.said.into_iter().filter(Said::is_yes).collect())
    }
}

impl Servers {
    /// Makes a request about what the servers remember; see `check_metadata.lua`.
    pub(super) fn to_memory(&self, script: &'static LazyLock<Script>, arguments: Vec<String>) -> Request {
        Request { script, keys: vec![self.names.memory.clone()], arguments }
    }

    pub(super) fn ask_all<T>(&self, request: Request) -> Asked<T>
    where
        T: FromRedisValue + Send + 'static,
    {
        let request = Arc::new(request);
        let ask = |(index, voter): (usize, &Arc<Voter>)| {
            indexed(index, Arc::clone(voter).ask(Arc::clone(&request)))
        };
        self.enumerated().map(ask).collect()
    }

    /// Sends `request` to all servers, and calls `hear` with each answer until that is enough or all have answered. The
    /// requests to the other servers go on in the background: a server that does not know the script yet needs a second
    /// request, and a server that misses the change may block other clients.
    pub(super) async fn until<T>(
        &self,
        request: Request,
        mut hear: impl FnMut(usize, Reply<T>) -> bool,
    ) -> bool
    where
        T: FromRedisValue + Send + 'static,
    {
        let mut pending = self.ask_all(request);
        while let Some((index, reply)) = pending.next().await {
            if hear(index, reply) {
                self.runtime.spawn(pending.for_each(|_| future::ready(())));
                return true;
            }
        }
        false
    }
}
