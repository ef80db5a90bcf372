//! Acquiring permits on a backend that has no permit queue: try each key, and then wait for all of them.
//!
//! The first key that is granted serves the first caller. The other keys stay queued for as long as there are callers.
//!
//! While one caller tries the keys, another can release a key that was already tried and acquire one that was not. The
//! first caller then finds every key held, although one was free all the time. On servers we accept that, because each
//! attempt is a round trip. Without servers, N callers always fit into N permits: see [`keys`] and [`find`].

use std::{
    collections::HashSet,
    future,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    pin::pin,
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use rand::RngExt;
use tokio::time;

use crate::{
    backend::{
        permit_queue::Semaphore,
        traits::{Backend, WaitingBackend},
    },
    capabilities::Scope,
    error::Result,
    guard::LockGuard,
    key::Key,
    permits::permit::Permit,
    util::mutex::Mutex,
    wait::{list::Contender, permit_search::FindError},
};

/// The delay before queueing again for a key whose servers have failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the keys of all permits. They start at a random index, so that concurrent callers try different keys.
///
/// The processes of one machine all start at 0 instead. A caller only passes an index that another caller holds, so of
/// N callers at most N − i are ever at index i or beyond, and none runs out of keys.
fn keys(backend: &impl Backend, semaphore: &Semaphore) -> impl Iterator<Item = Key> + Send {
    let is_ordered = backend.capabilities().scope == Scope::Machine;
    let start = if is_ordered { 0 } else { rand::rng().random_range(0..semaphore.count().max(1)) };
    (start..semaphore.count()).chain(0..start).map(|index| semaphore.key(index))
}

/// Acquires a permit if one is free.
///
/// An in-process semaphore can be too large to always start at 0, so its callers take turns instead. Keys can then only
/// become free during a scan, and a scan that finds none proves that all were held when it started. Such a scan
/// completes in a single poll, so a future that is no longer polled delays no other caller.
pub(super) async fn find(
    backend: &impl Backend,
    semaphore: &Semaphore,
) -> Result<Option<LockGuard>, FindError> {
    static SCAN_LOCKS: [Mutex<()>; 64] = [const { Mutex::new(()) }; 64];

    let scan_lock = (backend.capabilities().scope == Scope::Process).then(|| {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(semaphore.name());
        &SCAN_LOCKS[hash as usize % SCAN_LOCKS.len()]
    });
    let mut scan_future = pin!(scan(backend, semaphore));
    future::poll_fn(|context| {
        let _scan_guard = scan_lock.map(Mutex::lock);
        scan_future.as_mut().poll(context)
    })
    .await
}

/// Tries one key after another. Locking several and releasing the rest would make other callers find them held.
async fn scan(backend: &impl Backend, semaphore: &Semaphore) -> Result<Option<LockGuard>, FindError> {
    let mut keys = keys(backend, semaphore);
    let mut is_partial = false;
    let error = loop {
        let Some(key) = keys.next() else { return Ok(None) };
        match backend.try_lock(key).await {
            Ok(Some(guard)) => return Ok(Some(guard)),
            Ok(None) => is_partial = true,
            Err(error) if error.is_transient() => break error,
            Err(error) => return Err(error.into()),
        }
    };
    // The other keys may be on other servers. If not, each would take the whole request timeout.
    let mut found = Vec::new();
    for result in join_all(keys.take(Permit::MAX_SLOTS).map(|key| backend.try_lock(key))).await {
        match result {
            Ok(Some(guard)) => found.push(guard),
            Ok(None) => is_partial = true,
            Err(_) => {}
        }
    }
    if let Some(guard) = found.pop() {
        // Wait for the releases, so that the next caller doesn't find these keys held.
        join_all(found.into_iter().map(LockGuard::release)).await;
        return Ok(Some(guard));
    }
    Err(FindError { error, is_partial })
}

/// Acquires permits for the callers of `contender` until none is left.
pub(super) async fn serve(
    backend: &impl WaitingBackend,
    semaphore: &Semaphore,
    contender: &Contender,
    are_held: bool,
) -> Result<()> {
    if backend.capabilities().scope != Scope::Servers {
        while !contender.finish() {
            match find(backend, semaphore).await {
                Ok(Some(guard)) => contender.offer(guard).await,
                // Waiting takes memory for every key, which is only bounded if they are all held.
                Err(failure) if semaphore.count() > Permit::MAX_SLOTS => return Err(failure.error),
                Ok(None) | Err(_) => break,
            }
        }
    } else if !are_held {
        offer_free_permits(backend, semaphore, contender).await;
    }
    if contender.finish() { Ok(()) } else { wait_for_all_keys(backend, semaphore, contender).await }
}

/// Offers the free permits to the callers. There are never more attempts in flight than callers, so no key is locked
/// only to be released again.
async fn offer_free_permits(backend: &impl Backend, semaphore: &Semaphore, contender: &Contender) {
    let mut keys = keys(backend, semaphore).peekable();
    let mut has_failed = false;
    while !has_failed && keys.peek().is_some() && !contender.finish() {
        let batch: Vec<Key> = keys.by_ref().take(contender.waiting()).collect();
        for result in join_all(batch.into_iter().map(|key| backend.try_lock(key))).await {
            match result {
                Ok(Some(guard)) => contender.offer(guard).await,
                Ok(None) => {}
                // Waiting in the queues will show whether the failure persists.
                Err(_) => has_failed = true,
            }
        }
    }
}

/// Waits for all keys concurrently, and offers those that are granted to the callers.
async fn wait_for_all_keys(
    backend: &impl WaitingBackend,
    semaphore: &Semaphore,
    contender: &Contender,
) -> Result<()> {
    let lock = |key: Key, delay: Duration| async move {
        if !delay.is_zero() {
            time::sleep(delay).await;
        }
        (backend.lock(key.clone()).await, key)
    };
    let mut waits: FuturesUnordered<_> =
        keys(backend, semaphore).map(|key| lock(key, Duration::ZERO)).collect();
    // The keys that have failed since the last response. They may be on different servers.
    let mut failed_keys = HashSet::new();
    while !contender.finish() {
        let (result, key) = tokio::select! {
            biased;
            Some(next) = waits.next() => next,
            () = contender.deserted() => continue,
        };
        match result {
            Ok(guard) => {
                failed_keys.clear();
                contender.offer(guard).await;
                waits.push(lock(key, Duration::ZERO));
            }
            Err(error) if error.is_transient() => {
                failed_keys.insert(key.clone());
                waits.push(lock(key, RETRY_DELAY));
                if failed_keys.len() == semaphore.count() {
                    failed_keys.clear();
                    // Waiting for a held key returns nothing, so only a new request can distinguish an outage of all
                    // servers from brief failures at different times.
                    match find(backend, semaphore).await {
                        Ok(Some(guard)) => contender.offer(guard).await,
                        Ok(None) | Err(FindError { is_partial: true, .. }) => {}
                        Err(FindError { error, .. }) => return Err(error),
                    }
                }
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
