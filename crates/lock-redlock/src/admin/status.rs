//! Reports which servers can vote, without writing to them.

use std::{sync::Arc, time::Duration};

use futures_util::future::{join, join_all, try_join};
use lock_core::{Error, ErrorKind, Result};
use lock_redis_common::{INFO, ServerRun};

use crate::{
    client::{Servers, loss_timers::LossTimers, recovery::wait_after_loss, voter::Voter},
    locker::RedlockLocker,
    protocol::scripts::{Metadata, PAUSE_LEFT, Request},
};

/// Whether one server can vote. Returned by [`RedlockLocker::server_status`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServerStatus {
    /// The server's host and port, without credentials.
    pub server: String,
    /// Whether this entry is about the locks of `lock-sharded`, for which a server has a separate vote.
    pub is_sharded: bool,
    /// Whether the server can vote, or why it can't.
    pub state: ServerState,
}

impl ServerStatus {
    /// Returns whether the server is [`Voting`](ServerState::Voting).
    #[must_use]
    pub fn is_voting(&self) -> bool {
        matches!(self.state, ServerState::Voting)
    }
}

/// The state of a server in a [`ServerStatus`].
#[derive(Clone, Debug)]
pub enum ServerState {
    /// The server has its data, and counts toward the majority.
    Voting,
    /// The server is new, has lost its data, or is in its recovery pause after a restart.
    NotVoting {
        /// The time until a client can restore the vote, or until the pause is over. This is `None` if the wait hasn't
        /// started, because no client has detected the loss or restart yet, or because too few servers vote.
        remaining_wait: Option<Duration>,
    },
    /// The server is unreachable, is a replica, or rejected the request.
    Unavailable(Error),
}

impl RedlockLocker {
    /// Returns whether each server can vote for locks with this locker's prefix. Check this before you
    /// [replace or restart a server](crate#changing-the-servers).
    ///
    /// There is one entry per server, or two if both sharded and unsharded lockers may use the prefix. A server that
    /// fails is reported as [`ServerState::Unavailable`], within two request timeouts.
    ///
    /// This only reads, so it doesn't restore a vote, and it doesn't detect a server that is out of memory. Use
    /// [`Options::with_inspect_only`](crate::Options::with_inspect_only) to make connecting read-only too.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_redlock::{RedlockLocker, ServerStatus};
    ///
    /// async fn all_servers_vote(locks: &RedlockLocker) -> bool {
    ///     locks.server_status().await.iter().all(ServerStatus::is_voting)
    /// }
    /// ```
    pub async fn server_status(&self) -> Vec<ServerStatus> {
        let servers = &self.0.backend().store().servers;
        let read_all = |is_sharded: bool| {
            let metadata = servers.names.metadata_for(is_sharded);
            join_all(servers.voters.iter().map(move |voter| read_server(servers, voter, metadata.clone())))
        };
        let (unsharded, sharded) = join(read_all(false), read_all(true)).await;
        let mut all: Vec<ServerStatus> = Vec::new();
        // If a majority fails, the others can't show that these locks are unused.
        let may_be_used = |responses: &[Result<Reading>]| {
            responses.iter().flatten().count() < servers.majority()
                || responses.iter().flatten().any(|((state, ..), _)| state != "new")
        };
        if may_be_used(&unsharded) || !may_be_used(&sharded) {
            all.extend(statuses(servers, unsharded, false));
        }
        if may_be_used(&sharded) {
            all.extend(statuses(servers, sharded, true));
        }
        all
    }
}

/// A server's metadata, and the response of `pause_left.lua`.
type Reading = (Metadata, Option<u64>);

/// Returns what a handshake would find. The stored metadata doesn't show a restart that no client has seen yet.
async fn read_server(servers: &Servers, voter: &Arc<Voter>, metadata: String) -> Result<Reading> {
    let request = Request { script: &INFO, keys: vec![metadata.clone()], arguments: Vec::new() };
    let info: String = Arc::clone(voter).send(Arc::new(request)).await?.value;
    if !info.contains("role:master") {
        let message = "the server is a replica; Redlock requires independent servers";
        return Err(Error::new(ErrorKind::Unavailable, message).with_server(voter.server()).without_effect());
    }
    let run = ServerRun::read(Some(&info))?;
    let keys = vec![servers.names.gate_state()];
    let pause = Request { script: &PAUSE_LEFT, keys, arguments: vec![run.id.to_owned()] };
    let (metadata, pause) = try_join(
        Arc::clone(voter).send(Arc::new(Request::read_metadata(&metadata, &run))),
        Arc::clone(voter).send(Arc::new(pause)),
    )
    .await?;
    Ok((metadata.value, pause.value))
}

fn statuses(servers: &Servers, responses: Vec<Result<Reading>>, is_sharded: bool) -> Vec<ServerStatus> {
    let mut timers = LossTimers::default();
    let mut wait = Duration::ZERO;
    for (index, response) in responses.iter().enumerate() {
        let Ok(((state, _, ttl, _, ages, _), _)) = response else { continue };
        wait = wait.max(wait_after_loss(*ttl));
        if state == "votes" {
            timers.add(index, ages.clone());
        }
    }
    let status = |(voter, response): (&Arc<Voter>, Result<Reading>)| {
        let state = match response {
            Ok(((state, ..), Some(0))) if state == "votes" => ServerState::Voting,
            Ok(((state, ..), pause)) if state == "votes" => {
                ServerState::NotVoting { remaining_wait: pause.map(Duration::from_millis) }
            }
            Ok(((.., loss_id, _, _), _)) => ServerState::NotVoting {
                remaining_wait: timers.age(&loss_id, servers.majority()).map(|age| wait.saturating_sub(age)),
            },
            Err(error) => ServerState::Unavailable(error),
        };
        ServerStatus { server: voter.server().to_owned(), is_sharded, state }
    };
    servers.voters.iter().zip(responses).map(status).collect()
}
