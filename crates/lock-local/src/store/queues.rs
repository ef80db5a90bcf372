//! The queues of all keys of one shard.

use std::{
    collections::BTreeMap,
    mem,
    task::{Poll, Waker},
};

use hashbrown::HashTable;
use lock_core::{Error, ErrorKind, FencingToken, Key, Result};

/// The queues of the keys that are held or awaited. Other keys have no queue.
///
/// No method clones, wakes or drops a waker. All three run foreign code, which may drop a guard of the same shard. So
/// the caller clones, wakes and drops wakers while the shard is unlocked.
#[derive(Default)]
pub(crate) struct Queues {
    // Most shards have at most one queue. Outside the table, a queue is several times faster to make and to remove.
    single: Option<Queue>,
    others: HashTable<Queue>,
    last_token: u64,
    closed: bool,
    records: BTreeMap<String, String>,
}

struct Queue {
    hash: u64,
    founder: FencingToken,
    /// The token of the current writer, or the token that all current readers share.
    holder: FencingToken,
    /// The number of readers that hold the key, or 0 if a writer holds it. While there are readers, the first waiter is
    /// always a writer.
    readers: usize,
    key: Key,
    // Most queues never have waiters, and `None` is quicker to drop than an empty map.
    waiters: Option<BTreeMap<FencingToken, Waiter>>,
}

struct Waiter {
    waker: Waker,
    mode: Mode,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Exclusive,
    Shared,
}

/// The place of a holder or of a waiter in a queue.
///
/// Tokens are given out on arrival, and the key is granted in the order of the tokens. So the same number serves for
/// the place and as the fencing token of the later hold. Readers that hold a key together all use the token of the
/// first of them.
pub(crate) struct Ticket {
    hash: u64,
    /// The token of the holder that found the key free and made the queue. This token distinguishes the queue from all
    /// others of the shard, and is quicker to compare than the key.
    founder: FencingToken,
    pub(crate) token: FencingToken,
    pub(crate) mode: Mode,
}

/// What the caller has to do after it has left a queue and unlocked the shard.
pub(crate) enum Left {
    /// The key is free, or other readers still hold it.
    Nothing,
    /// The key went to the writer that this waker wakes.
    PassedTo(Waker),
    /// The key went to these readers.
    PassedToReaders(Vec<Waker>),
    /// A waiter has left. If it was a writer, the readers behind it may hold the key now.
    Waiter { own: Waker, readers: Vec<Waker> },
}

impl Ticket {
    fn is_for(&self, queue: &Queue) -> bool {
        self.founder == queue.founder
    }
}

impl Queue {
    fn waiting(&self) -> usize {
        self.waiters.as_ref().map_or(0, BTreeMap::len)
    }

    /// Grants the key to all readers that are ahead of the first waiting writer, and returns their wakers.
    fn admit_readers(&mut self) -> Vec<Waker> {
        let mut wakers: Vec<Waker> = Vec::new();
        while let Some(first) = self.waiters.as_mut().and_then(BTreeMap::first_entry)
            && first.get().mode == Mode::Shared
        {
            wakers.push(first.remove().waker);
        }
        self.readers += wakers.len();
        wakers
    }
}

impl Queues {
    /// A table up to this size is kept when it is empty.
    const KEPT_BUCKETS: usize = 16;

    pub(crate) fn len(&self) -> usize {
        usize::from(self.single.is_some()) + self.others.len()
    }

    /// Returns each key that is held, or `only` this one, with its token and its numbers of waiters and readers.
    pub(crate) fn held(&self, only: Option<&Key>) -> Vec<(Key, FencingToken, usize, Option<usize>)> {
        let queues = self.single.iter().chain(&self.others);
        let wanted = queues.filter(|queue| only.is_none_or(|only| queue.key == *only));
        let readers = |queue: &Queue| (queue.readers > 0).then_some(queue.readers);
        wanted.map(|queue| (queue.key.clone(), queue.holder, queue.waiting(), readers(queue))).collect()
    }

    /// Refuses new claims from now on. Waiters and holders keep their places.
    pub(crate) fn close(&mut self) {
        self.closed = true;
    }

    pub(crate) fn write_record(&mut self, key: &Key, text: &str) {
        self.records.insert(key.as_str().to_owned(), text.to_owned());
    }

    pub(crate) fn read_record(&self, key: &Key) -> Option<String> {
        self.records.get(key.as_str()).cloned()
    }

    pub(crate) fn try_acquire(&mut self, hash: u64, key: &Key, mode: Mode) -> Result<Option<Ticket>> {
        if self.closed {
            return Err(closed());
        }
        if let Some(queue) = self.find(hash, |queue| queue.key == *key) {
            if mode == Mode::Exclusive || queue.readers == 0 || queue.waiting() > 0 {
                return Ok(None);
            }
            queue.readers += 1;
            return Ok(Some(Ticket { hash, founder: queue.founder, token: queue.holder, mode }));
        }
        let token = self.next_token();
        let readers: usize = usize::from(mode == Mode::Shared);
        let queue = Queue { hash, founder: token, holder: token, readers, key: key.clone(), waiters: None };
        if self.single.is_none() {
            self.single = Some(queue);
        } else {
            self.others.insert_unique(hash, queue, |queue| queue.hash);
        }
        Ok(Some(Ticket { hash, founder: token, token, mode }))
    }

    /// Takes the last place in the queue for `key`, which another claim holds.
    pub(crate) fn enqueue(&mut self, hash: u64, key: &Key, mode: Mode, waker: Waker) -> Ticket {
        let token = self.next_token();
        let queue = self.find(hash, |queue| queue.key == *key).expect("a key that is held has a queue");
        queue.waiters.get_or_insert_default().insert(token, Waiter { waker, mode });
        Ticket { hash, founder: queue.founder, token, mode }
    }

    /// Returns the fencing token if `ticket` holds the key by now. If not, stores `waker` to be woken when the ticket
    /// gets the key, and returns the previous waker in `waker`.
    pub(crate) fn poll_turn(&mut self, ticket: &Ticket, waker: &mut Waker) -> Poll<FencingToken> {
        let queue: &mut Queue = self.queue(ticket);
        match queue.waiters.as_mut().and_then(|waiters| waiters.get_mut(&ticket.token)) {
            None => Poll::Ready(queue.holder),
            Some(waiter) => {
                mem::swap(&mut waiter.waker, waker);
                Poll::Pending
            }
        }
    }

    /// Leaves the queue. When the last holder leaves, the first waiter holds the key immediately, so that no new claim
    /// can overtake.
    pub(crate) fn leave(&mut self, ticket: &Ticket) -> Left {
        let queue: &mut Queue = self.queue(ticket);
        if let Some(waiter) = queue.waiters.as_mut().and_then(|waiters| waiters.remove(&ticket.token)) {
            let readers: Vec<Waker> = if queue.readers > 0 { queue.admit_readers() } else { Vec::new() };
            return Left::Waiter { own: waiter.waker, readers };
        }
        queue.readers = queue.readers.saturating_sub(1);
        if queue.readers > 0 {
            return Left::Nothing;
        }
        if let Some(next) = queue.waiters.as_mut().and_then(BTreeMap::first_entry) {
            queue.holder = *next.key();
            if next.get().mode == Mode::Exclusive {
                return Left::PassedTo(next.remove().waker);
            }
            return Left::PassedToReaders(queue.admit_readers());
        }
        self.remove(ticket);
        Left::Nothing
    }

    fn next_token(&mut self) -> FencingToken {
        self.last_token += 1;
        FencingToken::new(self.last_token)
    }

    fn find(&mut self, hash: u64, mut is_it: impl FnMut(&Queue) -> bool) -> Option<&mut Queue> {
        match &mut self.single {
            Some(queue) if queue.hash == hash && is_it(queue) => Some(queue),
            _ if self.others.is_empty() => None,
            _ => self.others.find_mut(hash, is_it),
        }
    }

    fn queue(&mut self, ticket: &Ticket) -> &mut Queue {
        self.find(ticket.hash, |queue| ticket.is_for(queue))
            .expect("a queue is there as long as someone is in it")
    }

    fn remove(&mut self, ticket: &Ticket) {
        if self.single.as_ref().is_some_and(|queue| ticket.is_for(queue)) {
            self.single = None;
        } else if let Ok(entry) = self.others.find_entry(ticket.hash, |queue| ticket.is_for(queue)) {
            entry.remove();
            self.give_memory_back();
        }
    }

    /// Shrinks a nearly empty table to twice the size that is needed. Waits until seven eighths are unused, so that the
    /// earlier removals pay for the moves.
    fn give_memory_back(&mut self) {
        let buckets = self.others.num_buckets();
        if buckets > Self::KEPT_BUCKETS && self.others.len() < buckets / 8 {
            self.others.shrink_to(2 * self.others.len(), |queue| queue.hash);
        }
    }
}

#[cold]
fn closed() -> Error {
    Error::new(ErrorKind::Closed, "the locker was closed").without_effect()
}

#[cfg(all(test, not(lock_local_loom)))]
mod tests {
    use super::*;

    #[test]
    fn memory_is_given_back() {
        let mut queues = Queues::default();
        let tickets: Vec<_> = (0..100_000_u64)
            .map(|n| {
                let key = Key::new(&n.to_string()).unwrap();
                let hash = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
                queues.try_acquire(hash, &key, Mode::Exclusive).unwrap().unwrap()
            })
            .collect();
        assert!(queues.others.num_buckets() >= 99_999);

        for ticket in tickets {
            assert!(matches!(queues.leave(&ticket), Left::Nothing));
            let buckets = queues.others.num_buckets();
            let allowed = Queues::KEPT_BUCKETS.max(16 * queues.len());
            assert!(buckets <= allowed, "{buckets} buckets for {} queues", queues.len());
        }
        assert_eq!(queues.len(), 0);
    }

    #[test]
    fn the_present_hold_is_told_with_its_waiters() {
        let (mut queues, key) = (Queues::default(), Key::new("orders/42").unwrap());
        let first = queues.try_acquire(1, &key, Mode::Exclusive).unwrap().unwrap();
        let second = queues.enqueue(1, &key, Mode::Exclusive, Waker::noop().clone());
        assert_eq!(queues.held(Some(&key)), [(key.clone(), first.token, 1, None)]);
        assert!(matches!(queues.leave(&first), Left::PassedTo(_)));
        assert_eq!(queues.held(None), [(key, second.token, 0, None)]);
        assert!(matches!(queues.leave(&second), Left::Nothing));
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
            queues.leave(&ticket);
            for (other, key) in keys.iter().enumerate() {
                let busy = queues.find(HASH, |queue| queue.key == *key).is_some();
                assert_eq!(busy, other > n);
            }
        }
    }
}
