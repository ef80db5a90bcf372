//! Fairness: a backend that declares FIFO order serves waiters in order of arrival.

use lock_core::{AnyLocker, Key, LockGuard, inspect::Scope};
use parking_lot::Mutex;
use tokio::{sync::mpsc, task::JoinHandle};

use crate::{AnyFixture, handoff::Handoff, steps::*};

properties! {
    waiters_are_served_in_order_of_arrival [Fifo],
    a_waiter_that_leaves_does_not_change_the_order [Fifo],
    try_lock_does_not_overtake_waiters [Fifo],
    waiters_of_one_client_are_served_in_order [Fifo],
}

/// Ten waiters get the key in order of arrival.
async fn waiters_are_served_in_order_of_arrival(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let guard = take(&holder, &key).await;
    let mut queue = Queue::new(fx, &key, 10).await;
    queue.assert_served(fx, guard, 0..10).await;
}

/// When waiters in the queue are dropped, the others keep their order.
async fn a_waiter_that_leaves_does_not_change_the_order(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let guard = take(&holder, &key).await;
    let mut queue = Queue::new(fx, &key, 10).await;
    for position in [0, 8, 5, 4] {
        queue.leave(position).await;
    }
    queue.assert_served(fx, guard, [1, 2, 3, 6, 7, 9]).await;
}

/// A `try_lock` right after the release doesn't get the key ahead of a waiter.
async fn try_lock_does_not_overtake_waiters(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let guard = take(&holder, &key).await;
    let mut queue = Queue::new(fx, &key, 1).await;
    let handoff = Handoff::of_lock(fx);
    release(guard).await;
    let attempt = other.try_lock(key.as_str()).await.optional();
    assert!(
        matches!(attempt, Ok(None)),
        "a waiter is next, so an attempt must be rejected; it returned {attempt:?}; {handoff}"
    );
    release(queue.next().await.1).await;
}

/// Two waiters of one client get the key in order of arrival, regardless of when another client is served.
async fn waiters_of_one_client_are_served_in_order(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let shared = client(fx).await;
    let other = client(fx).await;
    let guard = take(&holder, &key).await;
    let before = traces(fx, &key).await;
    let on_servers = holder.capabilities().scope == Scope::Servers;
    let until_queued = async |waiters: usize| {
        if on_servers {
            eventually(&format!("{waiters} waiters to be queued"), SOON.get(), || async {
                let traces = traces(fx, &key).await - before;
                if traces >= waiters { Ok(()) } else { Err(format!("{traces} traces")) }
            })
            .await;
        }
    };
    let served = Mutex::new(Vec::new());
    let wait = async |name, locker: &AnyLocker| {
        let guard = locker.lock(key.as_str()).await.expect("a wait in a queue");
        served.lock().push(name);
        release(guard).await;
    };
    let all = async {
        // Polling in this order queues the client's first waiter ahead of its second.
        tokio::join!(
            biased;
            wait("first", &shared),
            async { until_queued(1).await; wait("second", &shared).await },
            async { until_queued(1).await; wait("another client's", &other).await },
            async {
                until_queued(2).await;
                let handoff = Handoff::of_lock(fx);
                release(guard).await;
                handoff
            },
        )
    };
    let (.., handoff) = within("all waiters to be served", SOON.get(), all).await;
    let mut served = served.into_inner();
    assert_eq!(served.len(), 3, "each is served once: {served:?}");
    served.retain(|name| *name != "another client's");
    assert_eq!(
        served,
        ["first", "second"],
        "waiters of one client must be served in order of arrival; {handoff}"
    );
}

/// Waiters for one key, numbered in order of arrival.
struct Queue {
    waiters: Vec<JoinHandle<()>>,
    served: mpsc::UnboundedReceiver<(usize, LockGuard)>,
}

impl Queue {
    /// Queues `len` waiters for `key`, which must be held. Each starts once the previous one is queued.
    async fn new(fx: &AnyFixture, key: &Key, len: usize) -> Self {
        let (sender, served) = mpsc::unbounded_channel();
        let mut waiters = Vec::new();
        let before = traces(fx, key).await;
        for position in 0..len {
            let sender = sender.clone();
            let locker = client(fx).await;
            let wanted = key.clone();
            let scope = locker.capabilities().scope;
            let wait = async move {
                let guard = locker.lock(wanted.as_str()).await.expect("a wait in a queue");
                let _ = sender.send((position, guard));
            };
            waiters.push(start_waiting(wait).await);
            if scope == Scope::Servers {
                eventually(&format!("waiter {position} to be queued"), SOON.get(), || async {
                    let traces = traces(fx, key).await;
                    if traces == before + position + 1 { Ok(()) } else { Err(format!("{traces} traces")) }
                })
                .await;
            }
        }
        Self { waiters, served }
    }

    async fn leave(&mut self, position: usize) {
        let waiter = &mut self.waiters[position];
        waiter.abort();
        let _ = waiter.await;
    }

    async fn next(&mut self) -> (usize, LockGuard) {
        let served =
            within("the wait for the next waiter to be served", SOON.get(), self.served.recv()).await;
        served.expect("waiters are left")
    }

    /// Releases `guard`, and expects the waiters to get the key in the order of `positions`.
    async fn assert_served(
        &mut self,
        fx: &AnyFixture,
        mut guard: LockGuard,
        positions: impl IntoIterator<Item = usize>,
    ) {
        for expected in positions {
            let handoff = Handoff::of_lock(fx);
            release(guard).await;
            let (position, next): (usize, LockGuard) = self.next().await;
            assert_eq!(position, expected, "waiters must be served in order of arrival; {handoff}");
            guard = next;
        }
        release(guard).await;
    }
}
