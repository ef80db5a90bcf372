//! The client of the queues of keys, which `setup_queue.sql` describes.

use std::{
    hash::{BuildHasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use lock_core::backend::{Claim, LeaseTiming};

use crate::{
    client::{
        Server,
        batch::{Asked, Requests},
    },
    protocol::{
        names::INBOX_PREFIX,
        queue_entry,
        statements::{Statement, Statements},
    },
    store::wait::Inbox,
};

/// How either the writers or the readers of a locker join queues.
pub(crate) struct Queue {
    pub(crate) inbox: Arc<Inbox>,
    listening: Requests<Asked>,
    polling: Requests<Asked>,
}

impl Queue {
    pub(crate) fn new(
        server: &Arc<Server>,
        statements: &Arc<Statements>,
        timing: LeaseTiming,
        is_reader: bool,
        has_direct_handoff: bool,
    ) -> Self {
        let (inbox, ttl): (u64, i32) =
            (rand::random(), i32::try_from(timing.ttl().as_millis()).expect("at most a day"));
        let requests = |listens: bool| {
            let address: String =
                queue_entry::address(inbox, is_reader, listens, has_direct_handoff.then(|| timing.ttl()));
            // The schema's name comes first, and could contain the placeholder.
            let (start, end): (&str, &str) =
                statements.queue.text.rsplit_once("address()").expect("it has one");
            let statement: Statement =
                Statement { text: format!("{start}'{address}'{end}").into(), kind: statements.queue.kind };
            Requests::new(server, &statement, Some(ttl), |row| (row.get(1), row.get(2)))
        };
        let channel: String = format!("{INBOX_PREFIX}{inbox:016x}{}", if is_reader { "r" } else { "" });
        Self {
            inbox: Inbox::new(server, statements, channel),
            listening: requests(true),
            polling: requests(false),
        }
    }

    /// Prepares the inbox for notifications about `claim`, and returns the request that queues it.
    pub(crate) fn prepare(&self, claim: &Claim, name: &str) -> &Requests<Asked> {
        if self.inbox.expect(name, claim.owner()) { &self.listening } else { &self.polling }
    }
}

/// Remembers some of the keys for which this locker last had to wait. A waiter for such a key starts with `lock_wait`,
/// which saves it a request if the key is held again. All others start with `lock_acquire`, which is faster if the key
/// is free. Both requests are correct for any key, so collisions don't matter.
pub(crate) struct Contended {
    hasher: RandomState,
    hashes: Box<[AtomicU64]>,
}

impl Contended {
    const CAPACITY: usize = 256;

    pub(crate) fn new() -> Self {
        Self { hasher: RandomState::new(), hashes: (0..Self::CAPACITY).map(|_| AtomicU64::new(0)).collect() }
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        let (slot, hash): (&AtomicU64, u64) = self.slot(name);
        slot.load(Ordering::Relaxed) == hash
    }

    pub(crate) fn set(&self, name: &str, is_contended: bool) {
        let (slot, hash): (&AtomicU64, u64) = self.slot(name);
        slot.store(if is_contended { hash } else { 0 }, Ordering::Relaxed);
    }

    fn slot(&self, name: &str) -> (&AtomicU64, u64) {
        let hash: u64 = self.hasher.hash_one(name);
        (&self.hashes[usize::from(hash.to_le_bytes()[0]) % Self::CAPACITY], hash)
    }
}
