//! A local copy of a semaphore's records, and the rule that assigns free permits to tickets.

use std::{
    collections::{HashMap, VecDeque},
    fmt, mem,
};

use tokio::sync::Notify;

use crate::{
    backend::{
        permit_queue::PermitOffer,
        permit_record::{PermitChange, PermitRecord, PermitRecordKind},
    },
    claim::OwnerId,
    error::Error,
    util::mutex::Mutex,
};

/// A local copy of the records of one semaphore, which [`TicketStore::watch`] keeps up to date.
///
/// [`TicketStore::watch`]: crate::backend::TicketStore::watch
pub struct PermitMirror {
    pub(crate) records: Mutex<Records>,
    /// The error that permanently stopped the watch.
    pub(crate) failure: Mutex<Option<Error>>,
    pub(crate) changed: Notify,
}

impl PermitMirror {
    pub(crate) fn new(max_permits: usize) -> Self {
        let records = Mutex::new(Records::new(max_permits));
        Self { records, failure: Mutex::default(), changed: Notify::new() }
    }

    /// Replaces all records. The tickets must be oldest first.
    pub fn replace(&self, records: Vec<PermitRecord>) {
        self.records.lock().replace(records);
        self.changed.notify_one();
    }

    /// Applies `changes` in order. Pass changes that the servers made atomically in the same call.
    pub fn apply(&self, changes: Vec<PermitChange>) {
        let mut records = self.records.lock();
        for change in changes {
            match change {
                PermitChange::Added(record) => records.add(record),
                PermitChange::Removed(name) => records.remove(&name),
            }
        }
        self.changed.notify_one();
    }
}

impl fmt::Debug for PermitMirror {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PermitMirror").finish_non_exhaustive()
    }
}

/// The tickets and the held permits of one semaphore.
pub(crate) struct Records {
    /// Oldest first.
    tickets: Vec<QueuedTicket>,
    /// The permit index of each record that marks a permit as held.
    held: HashMap<String, usize>,
    permits: Vec<PermitState>,
    releases: u64,
}

struct QueuedTicket {
    name: String,
    id: OwnerId,
    count: usize,
}

#[derive(Clone, Copy, Default)]
struct PermitState {
    records: usize,
    /// The value of `Records::releases` when the permit last lost a record.
    released: u64,
}

impl Records {
    pub(crate) fn new(max_permits: usize) -> Self {
        let permits = vec![PermitState::default(); max_permits];
        Self { tickets: Vec::new(), held: HashMap::new(), permits, releases: 0 }
    }

    /// Replaces all records, but remembers the order in which the permits became free.
    pub(crate) fn replace(&mut self, records: Vec<PermitRecord>) {
        let mut removed: HashMap<String, usize> = mem::take(&mut self.held);
        self.tickets.clear();
        for PermitRecord { name, kind } in records {
            match (kind, removed.remove(&name)) {
                (PermitRecordKind::Ticket { id, count }, _) => {
                    self.tickets.push(QueuedTicket { name, id, count })
                }
                (PermitRecordKind::Held(_), Some(index)) => {
                    self.held.insert(name, index);
                }
                (PermitRecordKind::Held(_), None) => self.add(PermitRecord { name, kind }),
            }
        }
        // Sorted, so that all clients that see the same difference agree on the order.
        let mut released: Vec<usize> = removed.into_values().collect();
        released.sort_unstable();
        for index in released {
            self.release(index);
        }
    }

    fn add(&mut self, PermitRecord { name, kind }: PermitRecord) {
        match kind {
            PermitRecordKind::Ticket { id, count } => {
                if self.tickets.iter().all(|ticket| ticket.name != name) {
                    self.tickets.push(QueuedTicket { name, id, count });
                }
            }
            PermitRecordKind::Held(index) => {
                if index < self.permits.len() && self.held.insert(name, index).is_none() {
                    self.permits[index].records += 1;
                }
            }
        }
    }

    fn remove(&mut self, name: &str) {
        match self.held.remove(name) {
            Some(index) => self.release(index),
            None => self.tickets.retain(|ticket| ticket.name != name),
        }
    }

    fn release(&mut self, index: usize) {
        self.releases += 1;
        self.permits[index].records -= 1;
        self.permits[index].released = self.releases;
    }

    pub(crate) fn tickets(&self) -> impl Iterator<Item = OwnerId> {
        self.tickets.iter().map(|ticket| ticket.id)
    }

    /// Returns a number that changes whenever the permit is released.
    pub(crate) fn version(&self, index: usize) -> u64 {
        self.permits[index].released
    }

    /// Gives each ticket, oldest first, the permit below its count that has been free for the longest time. Also
    /// returns the permits below `count` that are left over.
    ///
    /// A grant removes one ticket together with its permit, and a release appends a permit. Neither changes any other
    /// pair, so clients that see the changes at different times rarely try the same permit.
    pub(crate) fn assign(
        &self,
        count: usize,
        skip_ticket: impl Fn(OwnerId) -> bool,
        skip_permit: impl Fn(usize) -> bool,
    ) -> (Vec<PermitOffer>, Vec<usize>) {
        let limit = self.tickets.iter().map(|ticket| ticket.count).fold(count, usize::max);
        let mut free: Vec<usize> = (0..limit.min(self.permits.len()))
            .filter(|index| self.permits[*index].records == 0 && !skip_permit(*index))
            .collect();
        free.sort_by_key(|index| self.version(*index));
        let mut free: VecDeque<usize> = free.into();
        let mut offers = Vec::new();
        for ticket in self.tickets.iter().filter(|ticket| !skip_ticket(ticket.id)) {
            let first = free.iter().position(|index| *index < ticket.count);
            if let Some(index) = first.and_then(|first| free.remove(first)) {
                offers.push(PermitOffer { ticket: ticket.id, index });
            }
        }
        (offers, free.into_iter().filter(|index| *index < count).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(index: usize) -> PermitRecord {
        PermitRecord { name: format!("held{index}"), kind: PermitRecordKind::Held(index) }
    }

    fn ticket(name: &str, count: usize) -> PermitRecord {
        PermitRecord {
            name: name.to_owned(),
            kind: PermitRecordKind::Ticket { id: OwnerId::random(), count },
        }
    }

    /// Returns the permits of the tickets that get one, and the permits that are left over.
    fn assigned(records: &Records, count: usize) -> (Vec<usize>, Vec<usize>) {
        let (offers, unassigned) = records.assign(count, |_| false, |_| false);
        (offers.iter().map(|offer| offer.index).collect(), unassigned)
    }

    #[test]
    fn release_or_grant_does_not_change_other_offers() {
        let mut records = Records::new(8);
        records.replace(vec![held(0), held(1), held(2), ticket("a", 3), ticket("b", 3)]);
        assert_eq!(assigned(&records, 3), (vec![], vec![]));
        records.remove("held2");
        records.remove("held1");
        assert_eq!(assigned(&records, 3), (vec![2, 1], vec![]));
        records.replace(vec![ticket("a", 3), ticket("b", 3)]);
        assert_eq!(assigned(&records, 3), (vec![2, 1], vec![0]));
        records.add(held(2));
        records.remove("a");
        assert_eq!(assigned(&records, 3), (vec![1], vec![0]));
    }

    #[test]
    fn ticket_does_not_block_permits_above_its_count() {
        let mut records = Records::new(8);
        records.replace(vec![held(0), held(1), held(8), ticket("a", 2), ticket("b", 100)]);
        assert_eq!(assigned(&records, 4), (vec![2], vec![3]));
        assert_eq!(assigned(&records, 2), (vec![2], vec![]));
    }
}
