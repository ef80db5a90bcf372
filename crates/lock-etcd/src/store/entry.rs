//! An entry in the queue of a key, and an attempt to make one.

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
    /// Whether late copies of the request for the entry are possible.
    pub(crate) copies: Effect,
    /// Whether the turn may come before a watch that the server serves slowly tells of it.
    pub(crate) is_near: bool,
    /// Whether a deletion was already sent, or every deletion needs a condition.
    pub(crate) is_left: AtomicBool,
    /// The slot that must still be open when the waiter's turn comes. `None` without slots, and for a hold that was
    /// taken over.
    pub(crate) slot: Option<OpenSlot>,
}

/// What is known of an attempt whose caller may give up.
#[derive(Default)]
pub(crate) struct Attempt {
    pub(crate) is_given_up: AtomicBool,
    pub(crate) is_sent: Arc<AtomicBool>,
    /// Set only if the caller has given up.
    pub(crate) outcome: SetOnce<Result<Entered<Entry>>>,
}

impl Entry {
    pub(crate) fn adopted(name: String, created: i64) -> Self {
        let is_left = AtomicBool::new(true);
        Self { name, created, copies: Effect::None, is_near: false, is_left, slot: None }
    }
}

pub(crate) fn token(create_revision: i64) -> FencingToken {
    FencingToken::new(u64::try_from(create_revision).expect("revisions count up from 1"))
}
