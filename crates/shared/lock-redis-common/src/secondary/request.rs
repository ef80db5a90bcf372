//! The requests to one server.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use lock_core::{
    __private::ExpiringMap,
    Error, ErrorKind, Key, Result,
    backend::{BootInstant, Claim, with_timeout},
};

use crate::{
    client::{Node, voting},
    protocol::scripts::{RENEW, Script},
};

pub(super) static PLAIN: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../../scripts/plain.lua")));

// The results of `plain.lua`.
const HELD: u8 = 1;
const NO_TTL: u8 = 2;
const WRONG_TYPE: u8 = 3;

const WARNING_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Acquire,
    Renew,
    Verify,
    Release,
    /// A release for which every response counts as a yes.
    Undo,
}

pub(super) struct Server {
    pub(super) index: usize,
    pub(super) node: Node,
    pub(super) request_timeout: Duration,
    pub(super) warned: ExpiringMap<Option<Key>, ()>,
}

impl Server {
    /// Returns this server's vote on whether `claim` holds its key.
    pub(super) fn vote(
        self: Arc<Self>,
        action: Action,
        claim: &Claim,
    ) -> impl Future<Output = Result<bool>> + use<> {
        let (key, ttl, since) = (claim.key().clone(), claim.ttl(), claim.begun());
        // With the index, a server that is listed under two names can't vote twice, even if it hides its run ID.
        let value = format!("{}-{}", self.index, claim.owner());
        // A late response to a renewal is still useful.
        let timeout =
            if action == Action::Renew { ttl } else { voting::server_timeout(self.request_timeout) };
        async move {
            let ttl = ttl.as_millis().to_string();
            let vote = with_timeout(timeout, self.run(action, &key, &ttl, &value, since)).await;
            vote.map_err(|error| explain_denied_key(error).with_server(self.node.server()))
        }
    }

    async fn run(
        &self,
        action: Action,
        key: &Key,
        ttl: &str,
        value: &str,
        since: BootInstant,
    ) -> Result<bool> {
        let (node, keys) = (&self.node, &[key.as_str()]);
        let response = match action {
            Action::Acquire => node.run(&PLAIN, keys, &[ttl, value, "acquire"]).await?,
            Action::Renew => return Ok(node.renew(&RENEW, keys, &[ttl, value]).await?.value == [true]),
            Action::Verify => node.run(&PLAIN, keys, &[ttl, value, "verify"]).await?,
            Action::Release | Action::Undo => {
                let arguments = &[ttl, value, "release"];
                let release = || node.run_everywhere(since, &PLAIN, keys, arguments);
                voting::retry_release(release().await, release).await?
            }
        };
        match response.value {
            HELD => Ok(true),
            NO_TTL if self.should_warn(Some(key.clone())) => {
                tracing::warn!(
                    ?key,
                    server = node.server(),
                    "the secondary lock's Redis key has no TTL, so it counts as held until it is deleted; check that \
                     it is the other library's lock, and not application data"
                );
                Ok(false)
            }
            WRONG_TYPE => {
                let message = "the secondary lock's Redis key is not a string (WRONGTYPE); check the name, and that \
                               the other library locks with SET NX; Redisson stores a hash, and is not supported";
                Err(Error::new(ErrorKind::UnsafeConfig, message).without_effect())
            }
            _ if action == Action::Release && response.repeated => {
                let message = "the connection was interrupted during the release; the lock is released, but \
                               it may have been lost before that";
                Err(Error::new(ErrorKind::Unavailable, message))
            }
            _ => Ok(action == Action::Undo),
        }
    }

    /// Rate-limits the warnings about a key, or about the server itself.
    pub(super) fn should_warn(&self, key: Option<Key>) -> bool {
        let is_due = !self.warned.contains_unexpired(&key);
        if is_due {
            self.warned.insert(key, (), BootInstant::now().after(WARNING_INTERVAL));
        }
        is_due
    }
}

/// Replaces the advice to grant the documented permissions, which only cover the keys under our prefix.
fn explain_denied_key(error: Error) -> Error {
    if error.kind() != ErrorKind::Auth || !format!("{error:?}").contains("permissions to access") {
        return error;
    }
    let message = "the user isn't allowed to access the secondary lock's Redis key; add a pattern for the other \
                   library's keys to its ACL rules, such as ~locks:*";
    Error::new(ErrorKind::Auth, message).with_effect(error.effect())
}
