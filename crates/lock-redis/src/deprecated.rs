//! Deprecated names, which keep applications that were written for earlier versions compiling.

use std::{sync::LazyLock, time::Duration};

use lock_core::{
    Error, FencingToken, LockHolder, Result,
    backend::{BootInstant, Claim, OwnerId},
    movable::Slot,
};
use redis::{RedisError, RedisResult};

use crate::{
    BatchScripts, Connection, EVICTION_RETENTION, LastAbandoned, Node, PUT_INFO, Prefix, Response, Script,
    ScriptCall, Subscriber, client_info_keys_in, client_info_keys_of, connect_error, lock_value,
    no_ttl_error, parse_lock_value, prefix_pattern,
};

/// The earlier name of [`ServerRun`](crate::ServerRun).
#[doc(hidden)]
#[deprecated(note = "use `ServerRun`")]
pub type Run<'a> = crate::ServerRun<'a>;

impl Node {
    /// Has no effect. In earlier versions, it batched these scripts.
    #[doc(hidden)]
    #[deprecated(note = "use `with_batches`")]
    #[must_use]
    pub fn with_batches_of(self, _acquire: Script, _release: Script) -> Self {
        self
    }
}

#[doc(hidden)]
#[deprecated(note = "use `Response`")]
pub type Answer<T> = Response<T>;

#[doc(hidden)]
#[deprecated(note = "use `LastAbandoned`")]
pub type Unanswered = LastAbandoned;

#[doc(hidden)]
#[deprecated(note = "use `BatchScripts`")]
pub type Together = BatchScripts;

#[doc(hidden)]
#[deprecated(note = "use `Subscriber`")]
pub type Notices = Subscriber;

#[doc(hidden)]
#[deprecated(note = "use `EVICTION_RETENTION`")]
pub const EVICTION_KEPT: Duration = EVICTION_RETENTION;

#[doc(hidden)]
#[deprecated(note = "use `PUT_INFO`")]
pub static KEEP: LazyLock<Script> = LazyLock::new(|| PUT_INFO.clone());

#[doc(hidden)]
#[deprecated(note = "use `client_info_keys_in`")]
#[must_use]
pub fn cards_in(prefix: &Prefix, response: &[String]) -> Vec<String> {
    client_info_keys_in(prefix, response)
}

#[doc(hidden)]
#[deprecated(note = "use `client_info_keys_of`")]
#[must_use]
pub fn cards_of(prefix: &Prefix, holders: &[LockHolder]) -> Vec<String> {
    client_info_keys_of(prefix, holders)
}

#[doc(hidden)]
#[deprecated(note = "use `connect_error`")]
#[must_use]
pub fn of_connecting(error: RedisError, server: &str) -> Error {
    connect_error(error, server)
}

#[doc(hidden)]
#[deprecated(note = "use `no_ttl_error`")]
#[must_use]
pub fn endless(claim: &Claim, name: &str) -> Option<Error> {
    no_ttl_error(claim, name)
}

#[doc(hidden)]
#[deprecated(note = "use `prefix_pattern`")]
#[must_use]
pub fn all_below(prefix: &str) -> String {
    prefix_pattern(prefix)
}

#[doc(hidden)]
#[deprecated(note = "use `lock_value`")]
#[must_use]
pub fn held(owner: OwnerId, token: FencingToken) -> String {
    lock_value(owner, token)
}

#[doc(hidden)]
#[deprecated(note = "use `parse_lock_value`")]
#[must_use]
pub fn read_held(text: &str) -> Option<(OwnerId, FencingToken)> {
    parse_lock_value(text)
}

impl Node {
    #[doc(hidden)]
    #[deprecated(note = "use `clean_up`")]
    pub async fn end_after_copies(
        &self,
        since: BootInstant,
        cleanup: ScriptCall<'_>,
        rejecting_cleanup: ScriptCall<'_>,
    ) -> Result<Response<u8>> {
        self.clean_up(since, cleanup, rejecting_cleanup).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `with_connect_timeout`")]
    #[must_use]
    pub fn with_dialing_time(self, time: Duration) -> Self {
        self.with_connect_timeout(time)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `max_renewals_per_request`")]
    #[must_use]
    pub fn renews_at_once(&self) -> usize {
        self.max_renewals_per_request()
    }
}

impl Connection {
    #[doc(hidden)]
    #[deprecated(note = "use `preload`")]
    pub async fn leave(&self, script: &Script) -> RedisResult<()> {
        self.preload(script).await
    }
}

impl LastAbandoned {
    #[doc(hidden)]
    #[deprecated(note = "use `record`")]
    pub fn note(&self) {
        self.record()
    }
}

impl Response<u8> {
    #[doc(hidden)]
    #[deprecated(note = "use `may_have_reserved`")]
    #[must_use]
    pub fn may_have_handed_on(&self) -> bool {
        self.may_have_reserved()
    }
}

impl Prefix {
    #[doc(hidden)]
    #[deprecated(note = "use `locks_starting_with` with an empty string")]
    #[must_use]
    pub fn all_locks(&self) -> String {
        self.locks_starting_with("")
    }

    #[doc(hidden)]
    #[deprecated(note = "use `client_info`")]
    #[must_use]
    pub fn card(&self, process: &str) -> String {
        self.client_info(process)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `slot_key`")]
    #[must_use]
    pub fn beside(&self, slot: Slot, what: &str) -> String {
        self.slot_key(slot, what)
    }
}

impl Script {
    #[doc(hidden)]
    #[deprecated(note = "use `preloaded`")]
    #[must_use]
    pub fn left_before(self) -> Self {
        self.preloaded()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `require_handshake`")]
    #[must_use]
    pub fn trusting(&self, validated: &[&str]) -> Self {
        self.require_handshake(validated)
    }
}
