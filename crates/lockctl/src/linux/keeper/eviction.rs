//! Finds out whether a lost lock was broken by an operator, and whether its key is still locked.
//!
//! A guard only reports that the server no longer has its lock. After a `lockctl break` without `--now`, no client can
//! acquire the key until the lease expires, so the command has time to shut down. After any other loss it has none.

use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use lock_any::{
    AnyLocker, FencingToken, Key, LockGuard, Result,
    inspect::{Eviction, LockHolder},
};
use tokio::time;

use crate::linux::sys::clock::Instant;

/// How long the servers have to respond. The command is still running meanwhile, possibly without the lock.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How often the keeper checks that a broken lock is still locked, because `lockctl break --now` can free it.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A large group is checked less often, because all of its readers may be checking, and each check reads all of them.
const INTERVAL_PER_READER: Duration = Duration::from_millis(10);

/// The state of the key of a lost lock.
pub(crate) enum KeyState {
    /// No client can acquire it before this time, unless an operator runs `lockctl break --now`.
    LockedUntil(Instant),
    /// Another client may hold it.
    Free,
    Unknown,
}

/// The result of [`LostLock::check`].
pub(crate) struct Checked {
    pub(crate) key_state: KeyState,
    /// See [`LostLock::cause`].
    pub(crate) cause: Option<String>,
    pub(crate) recheck_in: Duration,
}

/// A lock that this process has lost.
#[derive(Clone)]
pub(crate) struct LostLock {
    locks: AnyLocker,
    key: Key,
    token: FencingToken,
    owner: String,
    /// When the lock was acquired, if it is shared. The servers then report the token of the oldest reader.
    shared_since: Option<SystemTime>,
}

impl LostLock {
    pub(crate) fn new(locks: &AnyLocker, guard: &LockGuard, since: SystemTime) -> Self {
        Self {
            locks: locks.clone(),
            key: guard.key().clone(),
            token: guard.fencing_token(),
            owner: guard.owner_id().map(|owner| owner.to_string()).unwrap_or_default(),
            shared_since: guard.is_shared().then_some(since),
        }
    }

    /// Waits for `delay`, and then reads the state of the key.
    pub(crate) async fn check(self, delay: Duration) -> Checked {
        time::sleep(delay).await;
        let sent = Instant::now();
        let eviction = self.last_eviction().shared();
        let (placeholder, eviction) =
            tokio::join!(time::timeout(TIMEOUT, self.placeholder(eviction.clone())), eviction);
        let (key_state, readers): (KeyState, Option<usize>) = match placeholder {
            Ok(Ok(Some(holder))) => {
                (KeyState::LockedUntil(sent.after(holder.free_in.unwrap_or(Duration::MAX))), holder.readers)
            }
            Ok(Ok(None)) => (KeyState::Free, None),
            Ok(Err(_)) | Err(_) => (KeyState::Unknown, None),
        };
        let interval =
            readers.map_or(delay, |readers| INTERVAL_PER_READER * readers.try_into().unwrap_or(u32::MAX));
        let cause: Option<String> = eviction.and_then(|eviction| self.describe(eviction));
        Checked { key_state, cause, recheck_in: interval.max(RECHECK_INTERVAL) }
    }

    /// Returns who broke the lock and why, if the servers have a record of that.
    pub(crate) async fn cause(&self) -> Option<String> {
        self.describe(self.last_eviction().await?)
    }

    async fn last_eviction(&self) -> Option<Eviction> {
        time::timeout(TIMEOUT, self.locks.last_eviction(self.key.as_str())).await.ok()?.ok()?
    }

    /// Describes an eviction, unless it only concerned other holders.
    fn describe(&self, Eviction { fencing_token, by, reader_id, .. }: Eviction) -> Option<String> {
        let is_ours = match reader_id {
            Some(id) => self.is_reader(fencing_token, &id),
            None => fencing_token == self.token || self.shared_since.is_some_and(|since| by.since >= since),
        };
        is_ours.then(|| format!("it was broken by {by}"))
    }

    /// Returns whether this lock is the described reader. A reader's ID is the end of its owner ID. On etcd, it ends
    /// with the token instead, which no other process has.
    fn is_reader(&self, token: FencingToken, id: &str) -> bool {
        token == self.token && (self.owner.ends_with(id) || id.ends_with(&format!("-{token}")))
    }

    /// Returns the evicted holder that keeps the key locked in place of this lock.
    async fn placeholder(
        &self,
        eviction: impl Future<Output = Option<Eviction>>,
    ) -> Result<Option<LockHolder>> {
        let holder: Option<LockHolder> = self.locks.holder(self.key.as_str()).await?;
        let Some(holder) = holder.filter(|holder| !holder.is_fenced) else { return Ok(None) };
        if self.shared_since.is_none() {
            return Ok((holder.is_evicted && holder.fencing_token == self.token).then_some(holder));
        }
        // If all readers were evicted, they don't each have to list the others. A writer that acquired the key after
        // this reader has a larger token.
        if holder.is_evicted
            && holder.fencing_token <= self.token
            && eviction.await.is_none_or(|eviction| eviction.reader_id.is_none())
        {
            return Ok(Some(holder));
        }
        if holder.readers.is_none() {
            return Ok(None);
        }
        let readers: Vec<LockHolder> = self.locks.readers(self.key.as_str()).await?;
        Ok(readers.into_iter().find(|reader| {
            reader.is_evicted
                && reader.reader_id.as_ref().is_some_and(|id| self.is_reader(reader.fencing_token, id))
        }))
    }
}
