//! The queues of all keys of one shard.

use std::{
    collections::BTreeMap,
    iter, mem,
    sync::Arc,
    task::{Poll, Waker},
};

use hashbrown::HashTable;
use lock_core::{Error, ErrorKind, FencingToken, Key, Result};

use crate::store::{
    linked_list::LinkedList,
    semaphores::{Semaphores, Wakeups},
};

/// The queues of the keys that are held or awaited. Other keys have no queue.
///
/// No method clones, wakes or drops a waker, because that runs arbitrary code, which may drop a guard of the same
/// shard. The caller does all three while the shard is unlocked.
#[derive(Default)]
pub(crate) struct Queues {
    // Most shards have at most one queue, and creating and removing it is several times faster outside the table.
    single: Option<Queue>,
    others: HashTable<Queue>,
    last_token: u64,
    closed: bool,
    records: BTreeMap<String, String>,
    semaphores: Option<Arc<Semaphores>>,
}

struct Queue {
    hash: u64,
    queue_id: FencingToken,
    /// The token of the current writer, or the token that all current readers share.
    holder: FencingToken,
    /// The number of readers that hold the key, or 0 if a writer holds it. While there are readers, the first waiter is
    /// always a writer.
    readers: usize,
    key: Key,
    // Most queues never have waiters.
    waiters: Option<Box<LinkedList<Waiter>>>,
}

struct Waiter {
    token: FencingToken,
    waker: Waker,
    mode: Mode,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Exclusive,
    Shared,
}

/// The queue position of a holder or a waiter.
///
/// Tokens are issued on arrival, and the key is granted in token order, so the same number is both the queue position
/// and the fencing token. Readers that hold a key together all use the first reader's token.
pub(crate) struct Ticket {
    hash: u64,
    /// The token of the holder that created the queue. It identifies the queue within its shard, and is faster to
    /// compare than the key.
    queue_id: FencingToken,
    /// Where the ticket has waited, or 0. It is still waiting only if the waiter in that slot has its token.
    slot: usize,
    pub(crate) token: FencingToken,
    pub(crate) mode: Mode,
}

/// What the caller has to do after it has left a queue and unlocked the shard.
pub(crate) enum LeaveOutcome {
    /// The key is free, or other readers still hold it.
    NoHandoff,
    /// The key was granted to this writer.
    GrantedToWriter(Waker),
    /// The key was granted to these readers.
    GrantedToReaders(Vec<Waker>),
    /// The key is a permit that is free now, and may have been offered to a waiter of its semaphore.
    FreedPermit(Wakeups),
    /// A waiter has left. If it was a writer, the readers behind it may hold the key now.
    Waiter { own: Waker, readers: Vec<Waker> },
}

impl Ticket {
    fn is_for(&self, queue: &Queue) -> bool {
        self.queue_id == queue.queue_id
    }
}

impl Queue {
    fn waiting(&self) -> usize {
        self.waiters.as_ref().map_or(0, |waiters| waiters.len())
    }

    /// Removes the first waiter if it has this `mode`, and returns its waker.
    fn admit(&mut self, mode: Mode) -> Option<Waker> {
        Some(self.waiters.as_mut()?.remove_first_if(|first| first.mode == mode)?.waker)
    }

    /// Grants the key to all readers that are ahead of the first waiting writer, and returns their wakers.
    fn admit_readers(&mut self) -> Vec<Waker> {
        let wakers: Vec<Waker> = iter::from_fn(|| self.admit(Mode::Shared)).collect();
        self.readers += wakers.len();
        wakers
    }
}

impl Queues {
    /// A table up to this size never shrinks, even if it is empty.
    const RETAINED_BUCKETS: usize = 16;

    pub(crate) fn len(&self) -> usize {
        usize::from(self.single.is_some()) + self.others.len()
    }

    /// Returns each key that is held, or `only` this one, with its token and its numbers of waiters and readers.
    pub(crate) fn held(&self, only: Option<&Key>) -> Vec<(Key, FencingToken, usize, Option<usize>)> {
        let queues = self.single.iter().chain(&self.others);
        let matches = queues.filter(|queue| only.is_none_or(|only| queue.key == *only));
        let readers = |queue: &Queue| (queue.readers > 0).then_some(queue.readers);
        // The callers that wait for any permit of a semaphore count as one waiter.
        let is_awaited = |key: &Key| self.semaphores.as_ref().is_some_and(|all| all.is_awaited(key));
        let waiting = |queue: &Queue| queue.waiting() + usize::from(is_awaited(&queue.key));
        matches.map(|queue| (queue.key.clone(), queue.holder, waiting(queue), readers(queue))).collect()
    }

    /// Rejects all further acquires. Current waiters and holders are not affected.
    pub(crate) fn close(&mut self) {
        self.closed = true;
    }

    pub(super) fn check_open(&self) -> Result<()> {
        if self.closed { Err(closed()) } else { Ok(()) }
    }

    /// Reports the keys that are held, and from now on every key that is locked or freed.
    pub(super) fn report_to(&mut self, semaphores: &Arc<Semaphores>) {
        self.single.iter().chain(&self.others).for_each(|queue| semaphores.on_locked(&queue.key));
        self.semaphores = Some(Arc::clone(semaphores));
    }

    pub(crate) fn write_record(&mut self, key: &Key, text: &str) {
        self.records.insert(key.as_str().to_owned(), text.to_owned());
    }

    pub(crate) fn read_record(&self, key: &Key) -> Option<String> {
        self.records.get(key.as_str()).cloned()
    }

    pub(crate) fn try_acquire(&mut self, hash: u64, key: &Key, mode: Mode) -> Result<Option<Ticket>> {
        self.check_open()?;
        if let Some(queue) = self.find(hash, |queue| queue.key == *key) {
            if mode == Mode::Exclusive || queue.readers == 0 || queue.waiting() > 0 {
                return Ok(None);
            }
            queue.readers += 1;
            return Ok(Some(Ticket { hash, queue_id: queue.queue_id, slot: 0, token: queue.holder, mode }));
        }
        let token = self.next_token();
        let readers = usize::from(mode == Mode::Shared);
        let queue = Queue { hash, queue_id: token, holder: token, readers, key: key.clone(), waiters: None };
        if self.single.is_none() {
            self.single = Some(queue);
        } else {
            self.others.insert_unique(hash, queue, |queue| queue.hash);
        }
        if let Some(semaphores) = &self.semaphores {
            semaphores.on_locked(key);
        }
        Ok(Some(Ticket { hash, queue_id: token, slot: 0, token, mode }))
    }

    /// Adds a waiter to the back of the queue for `key`, which must be held.
    pub(crate) fn enqueue(&mut self, hash: u64, key: &Key, mode: Mode, waker: Waker) -> Ticket {
        let token = self.next_token();
        let queue = self.find(hash, |queue| queue.key == *key).expect("a key that is held has a queue");
        let slot = queue.waiters.get_or_insert_default().push(Waiter { token, waker, mode });
        Ticket { hash, queue_id: queue.queue_id, slot, token, mode }
    }

    /// Returns the fencing token if `ticket` holds the key by now. If not, stores `waker` to be woken when the ticket
    /// gets the key, and returns the previous waker in `waker`.
    pub(crate) fn poll_granted(&mut self, ticket: &Ticket, waker: &mut Waker) -> Poll<FencingToken> {
        let queue: &mut Queue = self.queue(ticket);
        let waiter = queue.waiters.as_mut().and_then(|waiters| waiters.get_mut(ticket.slot));
        match waiter.filter(|waiter| waiter.token == ticket.token) {
            None => Poll::Ready(queue.holder),
            Some(waiter) => {
                mem::swap(&mut waiter.waker, waker);
                Poll::Pending
            }
        }
    }

    /// Leaves the queue. When the last holder leaves, the key is granted to the first waiter immediately, so that a new
    /// acquire cannot overtake it.
    pub(crate) fn leave(&mut self, key: &Key, ticket: &Ticket) -> LeaveOutcome {
        let queue: &mut Queue = self.queue(ticket);
        if let Some(waiters) = &mut queue.waiters
            && let Some(waiter) = waiters.remove_if(ticket.slot, |waiter| waiter.token == ticket.token)
        {
            let readers: Vec<Waker> = if queue.readers > 0 { queue.admit_readers() } else { Vec::new() };
            return LeaveOutcome::Waiter { own: waiter.waker, readers };
        }
        queue.readers = queue.readers.saturating_sub(1);
        if queue.readers > 0 {
            return LeaveOutcome::NoHandoff;
        }
        if let Some(next) = queue.waiters.as_deref().and_then(LinkedList::first) {
            queue.holder = next.token;
            return match queue.admit(Mode::Exclusive) {
                Some(writer) => LeaveOutcome::GrantedToWriter(writer),
                None => LeaveOutcome::GrantedToReaders(queue.admit_readers()),
            };
        }
        self.remove(ticket);
        let wakeups = self.semaphores.as_ref().and_then(|semaphores| semaphores.on_freed(key));
        wakeups.map_or(LeaveOutcome::NoHandoff, LeaveOutcome::FreedPermit)
    }

    fn next_token(&mut self) -> FencingToken {
        self.last_token += 1;
        FencingToken::new(self.last_token)
    }

    fn find(&mut self, hash: u64, mut is_match: impl FnMut(&Queue) -> bool) -> Option<&mut Queue> {
        match &mut self.single {
            Some(queue) if queue.hash == hash && is_match(queue) => Some(queue),
            _ if self.others.is_empty() => None,
            _ => self.others.find_mut(hash, is_match),
        }
    }

    fn queue(&mut self, ticket: &Ticket) -> &mut Queue {
        self.find(ticket.hash, |queue| ticket.is_for(queue))
            .expect("a queue exists as long as it has entries")
    }

    fn remove(&mut self, ticket: &Ticket) {
        if self.single.as_ref().is_some_and(|queue| ticket.is_for(queue)) {
            self.single = None;
        } else if let Ok(entry) = self.others.find_entry(ticket.hash, |queue| ticket.is_for(queue)) {
            entry.remove();
            self.shrink_if_sparse();
        }
    }

    /// Shrinks a nearly empty table to twice the size that it needs. This only happens once seven eighths are unused,
    /// which amortizes the cost of rehashing.
    fn shrink_if_sparse(&mut self) {
        let buckets = self.others.num_buckets();
        if buckets > Self::RETAINED_BUCKETS && self.others.len() < buckets / 8 {
            self.others.shrink_to(2 * self.others.len(), |queue| queue.hash);
        }
    }
}

#[cold]
pub(crate) fn closed() -> Error {
    Error::new(ErrorKind::Closed, "the locker was closed").without_effect()
}

#[cfg(test)]
#[cfg(not(lock_local_loom))]
mod tests {
    use super::*;

    #[test]
    fn tables_shrink_as_keys_are_released() {
        let mut queues = Queues::default();
        let tickets: Vec<_> = (0..100_000_u64)
            .map(|n| {
                let key = Key::new(&n.to_string()).unwrap();
                let hash = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
                (queues.try_acquire(hash, &key, Mode::Exclusive).unwrap().unwrap(), key)
            })
            .collect();
        assert!(queues.others.num_buckets() >= 99_999);

        for (ticket, key) in tickets {
            assert!(matches!(queues.leave(&key, &ticket), LeaveOutcome::NoHandoff));
            let buckets = queues.others.num_buckets();
            let allowed = Queues::RETAINED_BUCKETS.max(16 * queues.len());
            assert!(buckets <= allowed, "{buckets} buckets for {} queues", queues.len());
        }
        assert_eq!(queues.len(), 0);
    }

    #[test]
    fn held_reports_the_current_holder_and_waiter_count() {
        let mut queues = Queues::default();
        let key = Key::new("orders/42").unwrap();
        let first = queues.try_acquire(1, &key, Mode::Exclusive).unwrap().unwrap();
        let second = queues.enqueue(1, &key, Mode::Exclusive, Waker::noop().clone());
        assert_eq!(queues.held(Some(&key)), [(key.clone(), first.token, 1, None)]);
        assert!(matches!(queues.leave(&key, &first), LeaveOutcome::GrantedToWriter(_)));
        assert_eq!(queues.held(None), [(key.clone(), second.token, 0, None)]);
        assert!(matches!(queues.leave(&key, &second), LeaveOutcome::NoHandoff));
        assert_eq!(queues.held(None), []);
    }

    #[test]
    fn equal_hashes_do_not_mix_keys_up() {
        const HASH: u64 = 42;
        let keys: Vec<_> = (0..100).map(|n| Key::new(&format!("orders/{n}")).unwrap()).collect();
        let mut queues = Queues::default();
        let acquire = |key| queues.try_acquire(HASH, key, Mode::Exclusive).unwrap().unwrap();
        let tickets: Vec<_> = keys.iter().map(acquire).collect();
        for (n, ticket) in tickets.into_iter().enumerate() {
            queues.leave(&keys[n], &ticket);
            for (other, key) in keys.iter().enumerate() {
                let busy = queues.find(HASH, |queue| queue.key == *key).is_some();
                assert_eq!(busy, other > n);
            }
        }
    }
}
