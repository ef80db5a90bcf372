//! Mutual exclusion: a key has one holder at a time, across tasks, clients and processes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use lock_core::{AnyLocker, Key};
use parking_lot::Mutex;
use test_cluster::scaled;
use tokio::{task, task::JoinSet, time};

use crate::{AnyFixture, agent::Agent, steps::*};

properties! {
    locks_are_not_reentrant,
    tasks_of_one_client_never_overlap,
    clients_never_overlap,
    processes_never_overlap [Processes],
}

/// A task that holds a key can't acquire it again, even through a clone of its locker.
async fn locks_are_not_reentrant(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let guard = take(&locker, &key).await;
    assert_held(&locker, &key).await;
    assert_held(&locker.clone(), &key).await;
    release(guard).await;
}

/// Tasks that share a client never hold the same key at the same time.
async fn tasks_of_one_client_never_overlap(fx: &AnyFixture) {
    let locker = client(fx).await;
    contend(fx, vec![locker; 12]).await;
}

/// Tasks of several clients never hold the same key at the same time, and each holder has a larger token than the last.
async fn clients_never_overlap(fx: &AnyFixture) {
    let clients = [client(fx).await, client(fx).await, client(fx).await, client(fx).await];
    contend(fx, [clients.clone(), clients.clone(), clients].concat()).await;
}

/// Several processes never hold the same key at the same time, and each holder has a larger token than the last.
async fn processes_never_overlap(fx: &AnyFixture) {
    let key = fresh_key();
    let mut agents = JoinSet::new();
    for _ in 0..3 {
        let mut agent = Agent::start(fx, scaled(Duration::from_secs(30))).await;
        let key = key.clone();
        agents.spawn(async move { agent.contend(&key, 20).await });
    }
    let mut sections = agents.join_all().await.concat();
    assert_eq!(sections.len(), 60, "each of three processes enters twenty times");
    sections.sort_by_key(|section| section.entered);
    for pair in sections.windows(2) {
        let (earlier, later) = (&pair[0], &pair[1]);
        assert!(
            earlier.left <= later.entered,
            "two processes held the key concurrently: {earlier:?} and {later:?}"
        );
        assert!(earlier.token < later.token, "tokens must increase: {earlier:?}, then {later:?}");
    }
}

async fn contend(fx: &AnyFixture, lockers: Vec<AnyLocker>) {
    let key = fresh_key();
    take_turns(lockers, &key, 12).await;
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// Spawns a task for each locker, which executes a critical section `rounds` times. The section loses an update if two
/// tasks execute it concurrently. Panics if that happens, or if a token is not larger than the previous one.
pub async fn take_turns(lockers: Vec<AnyLocker>, key: &Key, rounds: u64) {
    let counter = Arc::new(AtomicU64::new(0));
    let tokens = Arc::new(Mutex::new(Vec::new()));
    let mut tasks = JoinSet::new();
    let entries = lockers.len() as u64 * rounds;
    for locker in lockers {
        let (key, counter, tokens) = (key.clone(), Arc::clone(&counter), Arc::clone(&tokens));
        tasks.spawn(async move {
            for _ in 0..rounds {
                let guard = acquire(&locker, &key).await;
                tokens.lock().push(guard.fencing_token());
                let seen = counter.load(Ordering::Relaxed);
                task::yield_now().await;
                time::sleep(Duration::from_micros(100)).await;
                let replaced = counter.swap(seen + 1, Ordering::Relaxed);
                assert_eq!(replaced, seen, "two tasks held {key:?} concurrently: an update was lost");
                let released = guard.release().await;
                assert!(
                    released.is_ok(),
                    "two tasks held {key:?} concurrently: a release returned {released:?}"
                );
            }
        });
    }
    // This propagates the panic of any task.
    tasks.join_all().await;
    assert_eq!(counter.load(Ordering::Relaxed), entries, "each entry counts once");
    let tokens = tokens.lock();
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "tokens must increase: {tokens:?}");
}
