//! The requests that a backend implements: read, conditional write and list.

use std::future::Future;

use lock_core::{
    FencingToken, Key, Result,
    backend::{BootInstant, ReleaseListener},
    inspect::Capabilities,
};

use crate::{protocol::record::State, store::wait::Polling};

/// A store with one record per key, which supports compare-and-swap. [`Registered`](crate::Registered) turns it into a
/// lock.
///
/// The store must apply conditional writes atomically, and every read must return the latest write.
///
/// Reads and writes run as tasks of the locker's [background runtime](lock_core::backend::background_runtime). The
/// caller applies a timeout, and may drop a future at any `.await`. A write may be sent more than once, so you can
/// leave the client library's retries on. Send any other requests, such as those for connecting, through
/// [`run_in`](lock_core::backend::run_in).
///
/// The caller also limits the number of concurrent requests. Don't add a limit, which would queue renewals behind them.
pub trait Register: Send + Sync + 'static {
    /// Identifies one write of one record, such as an ETag. It may be a hash of the record's content, because no two
    /// states have the same [`nonce`](State::nonce).
    type Version: Clone + Eq + Send + Sync + 'static;

    /// Returns how waiters learn of a release, and how long tokens keep increasing. `Registered` adds run history,
    /// listing and breaking.
    fn capabilities(&self) -> Capabilities;

    /// Returns the record of `key`, or `None` if there is none.
    ///
    /// # Errors
    ///
    /// The request failed, or the record cannot be parsed. Neither may be reported as `None`.
    fn read(&self, key: &Key) -> impl Future<Output = Result<Option<Versioned<Self::Version>>>> + Send;

    /// Replaces the record of [`state.key`](State::key) if it has the version `only_if`. If `only_if` is `None`,
    /// creates the record if there is none.
    ///
    /// Returns the new version, or `None` if the store rejected the condition. You can return `None` even if an
    /// earlier copy of the same request has succeeded.
    ///
    /// # Errors
    ///
    /// The request failed. Only use [`without_effect`](lock_core::backend#errors) if no copy of it has been or
    /// will be applied.
    fn write(
        &self,
        state: &State,
        only_if: Option<&Self::Version>,
    ) -> impl Future<Output = Result<Option<Self::Version>>> + Send;

    /// Returns whether, since `time`, a write may have been rejected because its own earlier copy had succeeded.
    ///
    /// If not, a rejected release shows that the lock was lost. The default is `true`.
    fn may_have_resent_since(&self, time: BootInstant) -> bool {
        let _ = time;
        true
    }

    /// Returns one page of the records under the locker's prefix, starting at the cursor `after`. Records of free keys
    /// may be included.
    ///
    /// # Errors
    ///
    /// Same as [`read`](Self::read).
    fn list(&self, after: Option<&str>) -> impl Future<Output = Result<Page<Self::Version>>> + Send;

    /// Returns `version` as a fencing token, if the store's versions are increasing numbers. A register that does so
    /// declares [`TokenOrder::Cluster`](lock_core::inspect::TokenOrder::Cluster), and no other register may.
    ///
    /// A lock's token is then the version of the write that acquired it, unless the record has a larger token. By
    /// default, a token is greater than both the previous token in the record and the holder's wall clock in
    /// microseconds.
    fn token(version: &Self::Version) -> Option<FencingToken> {
        let _ = version;
        None
    }

    /// Returns a listener that reports **every change** to the record of `key`, including renewals, because a waiter
    /// counts the holder's TTL from when it first sees a version.
    ///
    /// The default is `None`, which means that waiters poll.
    fn listener(&self, key: &Key) -> Option<impl ReleaseListener> {
        let _ = key;
        None::<Polling>
    }
}

/// A record: its state, and the version under which the store keeps that state.
pub type Versioned<V> = (State, V);

/// One page of records, and the cursor for the next page unless this is the last.
pub type Page<V> = (Vec<Versioned<V>>, Option<String>);
