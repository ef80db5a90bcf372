//! The row of a key, which contains its lease and its queue. All times are microseconds on the server's clock.

use std::time::Duration;

use lock_core::{Key, backend::OwnerId};
use mysql_async::{FromRowError, prelude::FromRow};

use crate::protocol::{
    server::select_source,
    sql::{CHECK_PRIMARY, Hex, NOW, TAG, list},
};

/// How many digits of a waiter's owner ID the queue stores.
pub(crate) const ENTRY_LEN: usize = 12;

/// How many of the last digits of an owner ID an eviction keeps, so that the evicted holder can still free its key.
pub(crate) const OWNER_SUFFIX_LEN: usize = 20;

/// How many waiters fit into the queue. Further ones join it when there is room. InnoDB would store a much longer
/// queue outside of its row, where it can't be updated in place.
pub(crate) const MAX_WAITERS: usize = 500;

/// A free key is reserved for each waiter in turn, in case those ahead of it have crashed. Each entry is a number of
/// waiters from the front of the queue, and the time that it adds for each of them. So the first four get half a second
/// each, and the next twenty a tenth. After four seconds, any claim may take the key.
pub(crate) const RESERVATIONS: [(u64, u64); 2] = [(4, 400_000), (24, 100_000)];

/// The longest time between two polls of a waiter, which is half of the longest reservation.
pub(crate) const MAX_POLL_DELAY: Duration = Duration::from_millis(250);

/// The primary key of a row.
pub(crate) type Id = Hex<[u8; 32]>;

pub(crate) fn id(prefix: &str, key: &Key) -> Id {
    Hex(hmac_sha256::Hash::hash([prefix, key.as_str()].concat().as_bytes()))
}

/// The default value stands for a missing row.
#[derive(Clone, Debug, Default)]
pub(crate) struct Row {
    id: Vec<u8>,
    owner: String,
    pub(crate) token: u64,
    expires: u64,
    released: u64,
    pub(crate) barrier: u64,
    queue: String,
    now: u64,
    /// Identifies the server and its table, if the request may have granted the key.
    pub(crate) source: Option<i64>,
}

impl Row {
    /// Returns the query for the rows with these IDs. It must follow each grant and renewal, because it fails if that
    /// write was killed before a replica had it, or if the server has become read-only in the meantime.
    pub(crate) fn select(ids: impl IntoIterator<Item = Id>, may_grant: bool) -> String {
        let ids = list(ids);
        let source = if may_grant { format!("({})", select_source()) } else { "NULL".to_owned() };
        format!(
            "SELECT {TAG} id, owner, token, expires, released, barrier, RTRIM(queue), {NOW}, {source} \
             FROM lock_lease \
             WHERE id IN ({ids}) AND {CHECK_PRIMARY} > 0"
        )
    }

    /// Returns a row for which [`is_held_by`](Self::is_held_by) is true, in place of a read.
    pub(crate) fn held(id: Id, owner: OwnerId, token: u64, source: Option<i64>) -> Self {
        Self { id: id.0.into(), owner: owner.to_string(), token, expires: 1, source, ..Self::default() }
    }

    pub(crate) fn find(rows: &[Self], id: Id) -> Self {
        rows.iter().find(|row| row.id == id.0).cloned().unwrap_or_default()
    }

    pub(crate) fn is_held_by(&self, owner: OwnerId) -> bool {
        self.expires > self.now && self.owner == *owner.hex()
    }

    pub(crate) fn free_in(&self) -> Duration {
        Duration::from_micros(self.expires.saturating_sub(self.now))
    }

    /// Returns how many waiters are ahead of `owner`, or `None` if it isn't in the queue.
    fn position(&self, owner: OwnerId) -> Option<u64> {
        let owner = owner.hex();
        self.queue.find(&owner[owner.len() - ENTRY_LEN..]).map(|offset| (offset / ENTRY_LEN) as u64)
    }

    /// Returns when the lease has ended, or will end.
    fn free_at(&self) -> u64 {
        self.expires.max(self.released)
    }

    /// Returns when the reservations of the first `ahead` waiters expire.
    fn turn(&self, ahead: u64) -> u64 {
        self.free_at() + RESERVATIONS.iter().map(|(waiters, time)| ahead.min(*waiters) * time).sum::<u64>()
    }

    /// Returns whether a claim behind `ahead` waiters would get the key.
    fn is_available_behind(&self, ahead: u64) -> bool {
        self.expires <= self.now && (ahead == 0 || self.turn(ahead) <= self.now)
    }

    /// Returns whether an acquire would neither grant the key to `owner` nor add it to the queue, which it only `joins`
    /// if there is room.
    pub(crate) fn must_wait(&self, owner: OwnerId, joins: bool) -> bool {
        let waiters = self.queue.len() / ENTRY_LEN;
        let stays_outside = (!joins || waiters == MAX_WAITERS) && !self.is_held_by(owner);
        let ahead = self.position(owner).or(stays_outside.then_some(waiters as u64));
        ahead.is_some_and(|ahead| !self.is_available_behind(ahead))
    }

    /// Returns when `owner` should poll again: after about half of its expected wait, and in time for its reservation.
    /// The first two waiters poll at least every `short_delay`, unless the holder seems to be a leader.
    pub(crate) fn poll_delay(&self, owner: OwnerId, short_delay: Duration) -> Duration {
        const HANDOFF_TIME: u64 = 2_000;
        const LEADER_HOLD_TIME: u64 = 30_000_000;
        let ahead = self.position(owner).unwrap_or(MAX_WAITERS as u64);
        // A token is normally the time of its grant.
        let hold_time = self.now.min(self.free_at()).saturating_sub(self.token);
        let expected = (hold_time + HANDOFF_TIME).saturating_mul(ahead) / 2 + hold_time / 8;
        // If the key stays free, waiters have crashed. The others then wake up when it is their turn, and so in order.
        let free_time = self.now.saturating_sub(self.free_at());
        let delay = expected.max(free_time / 2).min(self.turn(ahead).saturating_sub(self.now));
        let limit = if ahead < 2 && hold_time < LEADER_HOLD_TIME { short_delay } else { MAX_POLL_DELAY };
        Duration::from_micros(delay).min(limit)
    }
}

impl FromRow for Row {
    fn from_row_opt(row: mysql_async::Row) -> Result<Self, FromRowError> {
        let (id, owner, token, expires, released, barrier, queue, now, source) = FromRow::from_row_opt(row)?;
        Ok(Self { id, owner, token, expires, released, barrier, queue, now, source })
    }
}
