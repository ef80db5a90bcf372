//! Finds out whether a lost lock was broken by an operator, and whether its key is still locked.
//!
//! A guard only reports that the server no longer has its lock. After a `lockctl break` without `--now`, no client can
//! acquire the key until the lease expires, so the command has time to shut down. After any other loss it has none.

use std::time::{Duration, SystemTime};

use lock_any::{AnyLocker, Eviction, FencingToken, Key, LockGuard, LockHolder};
use tokio::time;

use crate::linux::sys::clock::Instant;

/// How long the servers have to respond. The command is still running meanwhile, possibly without the lock.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The state of the key of a lost lock.
pub(crate) enum KeyState {
    /// No client can acquire it before this time, unless an operator runs `lockctl break --now`.
    LockedUntil(Instant),
    /// Another client may hold it.
    Free,
    Unknown,
}

/// A lock that this process has lost.
#[derive(Clone)]
pub(crate) struct LostLock {
    locks: AnyLocker,
    key: Key,
    token: FencingToken,
    /// When the lock was acquired, if it is shared. The servers then report the token of the oldest reader.
    shared_since: Option<SystemTime>,
}

impl LostLock {
    pub(crate) fn new(locks: &AnyLocker, guard: &LockGuard, since: SystemTime) -> Self {
        let shared_since = guard.is_shared().then_some(since);
        Self { locks: locks.clone(), key: guard.key().clone(), token: guard.fencing_token(), shared_since }
    }

    /// Waits for `delay`, and returns the state of the key and the [cause](Self::cause) of the loss.
    pub(crate) async fn check(self, delay: Duration) -> (KeyState, Option<String>) {
        time::sleep(delay).await;
        tokio::join!(self.state(), self.cause())
    }

    /// Returns who broke the lock and why, if the servers have a record of that.
    pub(crate) async fn cause(&self) -> Option<String> {
        let Eviction { fencing_token, by, .. } =
            time::timeout(TIMEOUT, self.locks.last_eviction(self.key.as_str())).await.ok()?.ok()??;
        let is_ours = fencing_token == self.token || self.shared_since.is_some_and(|since| by.since >= since);
        is_ours.then(|| format!("it was broken by {by}"))
    }

    async fn state(&self) -> KeyState {
        let sent = Instant::now();
        let Ok(Ok(holder)) = time::timeout(TIMEOUT, self.locks.holder(self.key.as_str())).await else {
            return KeyState::Unknown;
        };
        // A writer that acquired the key after this reader has a larger token.
        let is_ours = |holder: &LockHolder| {
            holder.fencing_token == self.token
                || self.shared_since.is_some() && holder.fencing_token < self.token
        };
        match holder.filter(|holder| holder.is_evicted && !holder.is_fenced && is_ours(holder)) {
            Some(holder) => KeyState::LockedUntil(sent.after(holder.free_in.unwrap_or(Duration::MAX))),
            None => KeyState::Free,
        }
    }
}
