//! Lays out the keys and arguments of `acquire.lua` and `release.lua`. Indices start at 0 here, and at 1 in Lua.

use std::time::Duration;

use lock_core::{backend::OwnerId, movable::ExpectedSlot};
use lock_redis_common::Names;

use crate::protocol::{
    names::{fence_of, lock_and_queue, register_of},
    scripts::{ACQUIRE, RELEASE, Request, UNDO, now},
};

/// What a claim does if the key is busy; see `acquire.lua`.
#[derive(Clone, Copy)]
pub(crate) enum OnBusy {
    /// The claim waits in the queues, with its ticket if it has one. A waiter that isn't notifiable has to poll.
    Wait {
        ticket: Option<u64>,
        is_notifiable: bool,
    },
    GiveUp,
}

impl OnBusy {
    fn as_arg(self) -> &'static str {
        match self {
            Self::Wait { ticket: None, .. } => "come",
            Self::Wait { ticket: Some(_), .. } => "wait",
            Self::GiveUp => "go",
        }
    }
}

/// Returns what follows the owner ID in a queue member: the waiter's channel, or "?" if it can't be notified. See
/// `queue.lua`.
pub(crate) fn member_suffix(channel: &str, is_notifiable: bool) -> &str {
    if is_notifiable { channel } else { "?" }
}

/// The inputs of `acquire.lua`. A waiter sends 12 keys and arguments, which is the most that `lock-redis-common` can
/// batch.
pub(crate) struct VoteArgs<'a> {
    pub(crate) names: &'a Names,
    /// The name of the metadata hash.
    pub(crate) metadata: &'a str,
    pub(crate) owner: OwnerId,
    pub(crate) ttl: Duration,
    pub(crate) on_busy: OnBusy,
    pub(crate) token: u64,
    pub(crate) slot: Option<ExpectedSlot>,
    /// The locker's pub/sub channel.
    pub(crate) channel: &'a str,
}

impl VoteArgs<'_> {
    pub(super) const LOCK_KEY: usize = 0;
    pub(super) const METADATA_KEY: usize = 1;
    pub(super) const QUEUE_KEY: usize = 2;

    pub(super) const OWNER: usize = 0;
    pub(super) const TTL: usize = 1;
    /// Either an [`OnBusy`], or the counter of a [holder's retry](Request::to_holder_retry).
    pub(super) const ON_BUSY: usize = 2;
    pub(super) const COUNTER_FIELD: usize = 3;
    pub(super) const TOKEN: usize = 4;
    /// The first optional argument. The slot's epoch and register start here.
    pub(super) const FIRST_OPTIONAL: usize = 5;
    /// A waiter's member suffix and ticket start here.
    const FIRST_FOR_WAITER: usize = 7;

    pub(crate) fn to_request(&self) -> Request {
        let keys = [self.names.lock(), self.metadata, self.names.queue()].map(str::to_owned).into();
        Request { script: &ACQUIRE, keys, arguments: self.to_args() }
    }

    fn to_args(&self) -> Vec<String> {
        let mut args = vec![String::new(); Self::FIRST_OPTIONAL];
        args[Self::OWNER] = self.owner.to_string();
        args[Self::TTL] = self.ttl.as_millis().to_string();
        args[Self::ON_BUSY] = self.on_busy.as_arg().into();
        args[Self::COUNTER_FIELD] = self.names.fence().into();
        args[Self::TOKEN] = self.token.to_string();
        if let Some(slot) = self.slot {
            args.extend([slot.epoch().to_string(), register_of(slot.slot())]);
        }
        if let OnBusy::Wait { ticket, is_notifiable } = self.on_busy {
            args.resize(Self::FIRST_FOR_WAITER, String::new());
            args.extend([
                member_suffix(self.channel, is_notifiable).to_owned(),
                ticket.unwrap_or_else(now).to_string(),
            ]);
        }
        args
    }
}

/// The inputs of `release.lua`.
pub(crate) struct ReleaseArgs<'a> {
    pub(crate) names: &'a Names,
    pub(crate) owner: OwnerId,
    /// The locker's pub/sub channel, if the claim may be queued.
    pub(crate) channel: Option<&'a str>,
}

impl ReleaseArgs<'_> {
    pub(super) const LOCK_KEY: usize = 0;

    pub(super) const OWNER: usize = 0;
    pub(super) const CHANNEL: usize = 1;
    /// The arguments of `reject_delayed.lua` start here.
    const FIRST_FOR_UNDO: usize = 2;

    pub(crate) fn to_request(&self) -> Request {
        let mut arguments = vec![self.owner.to_string()];
        arguments.extend(self.channel.map(str::to_owned));
        Request { script: &RELEASE, keys: lock_and_queue(self.names), arguments }
    }
}

impl Request {
    /// Turns a vote request into a retry for a claim that has since won a majority. `counter` is the token counter that
    /// the server returned, or 0.
    pub(crate) fn to_holder_retry(&self, counter: u64) -> Self {
        let mut arguments = self.arguments.clone();
        arguments[VoteArgs::ON_BUSY] = counter.to_string();
        Self { script: self.script, keys: self.keys.clone(), arguments }
    }

    /// Extends a release so that the server also rejects delayed vote requests up to `max_token`; see
    /// `reject_delayed.lua`.
    pub(crate) fn to_undo(&self, metadata: &str, max_token: u64) -> Self {
        let mut keys = self.keys.clone();
        keys.push(metadata.to_owned());
        let mut arguments = self.arguments.clone();
        arguments.resize(ReleaseArgs::FIRST_FOR_UNDO, String::new());
        arguments.extend([fence_of(&keys[ReleaseArgs::LOCK_KEY]), max_token.to_string()]);
        Self { script: &UNDO, keys, arguments }
    }
}
