//! Counts the waiters of semaphores for a listing of holders.

use std::{collections::HashMap, hash::Hash};

use futures_util::future::join_all;

use crate::{holder::listing::LockHolder, key::Key};

/// Adds the tickets of each semaphore to the waiters of its permits.
///
/// `semaphore_of` returns `None` for a key that is not a permit. `count` runs once for each semaphore, concurrently,
/// and returns `None` to skip a queue that can't be read.
pub async fn add_ticket_counts<S: Eq + Hash, F: Future<Output = Option<usize>>>(
    holders: &mut [LockHolder],
    semaphore_of: impl Fn(&Key) -> Option<S>,
    count: impl Fn(S) -> F,
) {
    let mut semaphores: HashMap<S, Vec<&mut LockHolder>> = HashMap::new();
    for holder in holders {
        if let Some(semaphore) = semaphore_of(&holder.key) {
            semaphores.entry(semaphore).or_default().push(holder);
        }
    }
    let (semaphores, permits): (Vec<_>, Vec<_>) = semaphores.into_iter().unzip();
    let counts = join_all(semaphores.into_iter().map(count)).await;
    for (permits, tickets) in permits.into_iter().zip(counts) {
        for permit in permits {
            permit.waiting = permit.waiting.map(|waiting| waiting + tickets.unwrap_or(0));
        }
    }
}
