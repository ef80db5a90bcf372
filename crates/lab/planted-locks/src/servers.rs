//! The requests that the minimal lock sends, and their implementation on the in-memory server.

use std::{
    future::{self, Future},
    time::Duration,
};

use lock_conformance::MemoryServer;
use lock_core::{
    Error, Key, Result,
    backend::{AcquireReply, Released, Renewal},
};
use tokio::time;

/// A request that is sent to every server.
#[derive(Clone, Copy, Debug)]
pub enum Request {
    /// Grants a free key, with a token.
    Acquire(Duration, Token),
    /// Resets the owner's lease to its full TTL. If the flag is set, the sender doesn't have to hold the key.
    Renew(Duration, bool),
    /// Releases the owner's lock. If the flag is set, it releases the lock of any owner.
    Release(bool),
    /// Checks whether the owner holds the key.
    Holds,
}

/// How a lock gets its fencing token.
#[derive(Clone, Copy, Debug)]
pub enum Token {
    /// The server accepts this token if it is larger than all earlier ones.
    Newest(u64),
    /// The server accepts this token unconditionally.
    Any(u64),
    /// The server generates the token from a counter.
    Counted,
}

/// A tally of the servers' responses.
#[derive(Debug, Default)]
pub struct Votes {
    /// The number of servers that responded.
    pub responses: usize,
    /// The number of servers that granted the request.
    pub agreed: usize,
    /// The largest token among the servers that granted the request.
    pub granted: u64,
    /// The largest token in any response.
    pub largest: u64,
    /// The error of one of the servers that didn't respond.
    pub error: Option<Error>,
}

impl Votes {
    /// Tallies responses. Each consists of 1 if the server granted the request or else 0, and the token it returned.
    pub fn of(responses: impl IntoIterator<Item = Result<(usize, u64)>>) -> Self {
        let mut votes = Self::default();
        for response in responses {
            match response {
                Ok((agreed, token)) => {
                    votes.responses += 1;
                    votes.agreed += agreed;
                    votes.granted = votes.granted.max(if agreed == 1 { token } else { 0 });
                    votes.largest = votes.largest.max(token);
                }
                Err(error) => votes.error = Some(error),
            }
        }
        votes
    }
}

/// An attempt to acquire a lock: the key, the new owner, and the requested TTL and token.
pub type Attempt = (Key, String, Duration, u64);

/// Independent servers, each of which executes a client's requests in order.
pub trait Servers: Send + Sync + 'static {
    /// Returns the number of servers.
    fn count(&self) -> usize;

    /// Sends `request` to all servers concurrently, and waits at most `timeout` for each.
    fn send(
        &self,
        key: &Key,
        owner: &str,
        request: Request,
        timeout: Option<Duration>,
    ) -> impl Future<Output = Votes> + Send;

    /// Returns whether waiters are queued. If so, a waiter's sequence number is its token, and its further acquires
    /// only check the queue.
    fn has_queues(&self) -> bool {
        false
    }

    /// Waits for the notification of a release that happens after this call.
    fn wait_for_release(&self, key: &Key) -> impl Future<Output = ()> + Send {
        let _ = key;
        future::pending()
    }

    /// Sends a batch to one server, which checks the conditions of all attempts before it grants any, as etcd does.
    fn acquire_batch(&self, attempts: Vec<Attempt>) -> impl Future<Output = Option<Vec<bool>>> + Send {
        let _ = attempts;
        async { None }
    }
}

/// The in-memory server generates its own tokens.
impl Servers for MemoryServer {
    fn count(&self) -> usize {
        1
    }

    async fn send(&self, key: &Key, owner: &str, request: Request, timeout: Option<Duration>) -> Votes {
        let key = key.clone();
        let owner = owner.to_owned();
        let response = self.call(move |table| match request {
            Request::Acquire(ttl, _) => match table.acquire(&key, &owner, ttl) {
                AcquireReply::Granted { token, .. } => (true, token.get()),
                _ => (false, 0),
            },
            Request::Renew(ttl, reacquires) => {
                if reacquires {
                    table.acquire(&key, &owner, ttl);
                }
                (table.renew(&key, &owner, ttl) != Renewal::NotOwner, 0)
            }
            Request::Release(ignores_owner) => {
                let freed = table.release(&key, &owner) == Released::Freed;
                if ignores_owner {
                    table.forget(&key);
                }
                (freed, 0)
            }
            Request::Holds => (table.holds(&key, &owner), 0),
        });
        let response = time::timeout(timeout.unwrap_or(Duration::MAX), response).await;
        Votes::of(response.ok().map(|response| response.map(|(agreed, token)| (agreed.into(), token))))
    }

    async fn acquire_batch(&self, attempts: Vec<Attempt>) -> Option<Vec<bool>> {
        // why: while the first batches are in flight, many attempts accumulate for the next one
        time::sleep(Duration::from_millis(20)).await;
        let response = self.call(move |table| {
            let free: Vec<_> = attempts.iter().map(|(key, ..)| !table.is_held(key)).collect();
            let grant = |((key, owner, ttl, _), is_free): (Attempt, bool)| {
                if is_free {
                    table.forget(&key);
                    table.acquire(&key, &owner, ttl);
                }
                is_free
            };
            attempts.into_iter().zip(free).map(grant).collect()
        });
        response.await.ok()
    }
}
