//! An entry in the queue of a key, and an attempt to create one.

use std::sync::{Arc, atomic::AtomicBool};

use lock_core::{
    FencingToken, Result,
    backend::{Effect, Entered},
};
use tokio::sync::SetOnce;

use crate::protocol::slot::OpenSlot;

/// A queue entry whose creation was confirmed, with its name and its create revision.
#[derive(Debug)]
pub struct Entry {
    pub(crate) name: String,
    pub(crate) created: i64,
    /// Whether a request to create the entry may still be in flight.
    pub(crate) delayed_requests: Effect,
    /// Whether the entry may reach the front of the queue before a slow watch has caught up.
    pub(crate) is_near: bool,
    /// Whether a deletion must check the create revision. This is set once a deletion may have been sent, and from the
    /// start in a sharded lock space.
    pub(crate) needs_condition: AtomicBool,
    /// The slot that must still be open when the waiter reaches the front. This is `None` without sharding, and for an
    /// adopted lock.
    pub(crate) slot: Option<OpenSlot>,
}

/// The state of an acquire whose caller may be cancelled.
#[derive(Default)]
pub(crate) struct Attempt {
    pub(crate) is_cancelled: AtomicBool,
    pub(crate) is_sent: Arc<AtomicBool>,
    /// Only set if the caller was cancelled.
    pub(crate) outcome: SetOnce<Result<Entered<Entry>>>,
}

impl Entry {
    pub(crate) fn adopted(name: String, created: i64) -> Self {
        let needs_condition = AtomicBool::new(true);
        Self { name, created, delayed_requests: Effect::None, is_near: false, needs_condition, slot: None }
    }
}

pub(crate) fn token(create_revision: i64) -> FencingToken {
    FencingToken::new(u64::try_from(create_revision).expect("revisions count up from 1"))
}
