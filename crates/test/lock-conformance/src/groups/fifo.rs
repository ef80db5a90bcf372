//! Order: where it is declared, waiters are served as they came.

use lock_core::{AnyLocker, Key, LockGuard, Scope};
use parking_lot::Mutex;
use tokio::{sync::mpsc, task::JoinHandle};

use crate::{AnyFixture, handoff::Handoff, steps::*};

properties! {
    waiters_are_served_in_order_of_arrival [Fifo],
    a_waiter_that_leaves_does_not_change_the_order [Fifo],
    a_try_does_not_overtake_waiters [Fifo],
    waiters_of_one_client_are_served_in_their_order [Fifo],
}

/// Ten waiters get the key in the order in which they came.
async fn waiters_are_served_in_order_of_arrival(fx: &AnyFixture) {
    let (key, holder) = (fresh_key(), client(fx).await);
    let guard = take(&holder, &key).await;
    let mut queue = Queue::form(fx, &key, 10).await;
    queue.assert_served(fx, guard, 0..10).await;
}

/// When waiters in the queue are dropped, the others keep their order.
async fn a_waiter_that_leaves_does_not_change_the_order(fx: &AnyFixture) {
    let (key, holder) = (fresh_key(), client(fx).await);
    let guard = take(&holder, &key).await;
    let mut queue = Queue::form(fx, &key, 10).await;
    for place in [0, 8, 5, 4] {
        queue.leave(place).await;
    }
    queue.assert_served(fx, guard, [1, 2, 3, 6, 7, 9]).await;
}

/// A try after the release does not get the key before those who wait.
async fn a_try_does_not_overtake_waiters(fx: &AnyFixture) {
    let (key, holder, other) = (fresh_key(), client(fx).await, client(fx).await);
    let guard = take(&holder, &key).await;
    let mut queue = Queue::form(fx, &key, 1).await;
    let handoff: Handoff = Handoff::of_lock(fx);
    release(guard).await;
    let tried = other.try_lock(key.as_str()).await;
    assert!(
        matches!(tried, Ok(None)),
        "a waiter is next, so a try must be refused; it gave {tried:?}; {handoff}"
    );
    release(queue.next().await.1).await;
}

/// Two who wait in one client get the key in the order in which they came, whenever another client has its turn.
async fn waiters_of_one_client_are_served_in_their_order(fx: &AnyFixture) {
    let (key, holder, shared, other) = (fresh_key(), client(fx).await, client(fx).await, client(fx).await);
    let guard = take(&holder, &key).await;
    let (before, on_servers) = (traces(fx, &key).await, holder.capabilities().scope == Scope::Servers);
    let come = async |waiters: usize| {
        if on_servers {
            eventually(&format!("{waiters} to have their places"), SOON.get(), || async {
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
        // Polled in this order, the first of the client stands before the second.
        tokio::join!(
            biased;
            wait("first", &shared),
            async { come(1).await; wait("second", &shared).await },
            async { come(1).await; wait("another client's", &other).await },
            async {
                come(2).await;
                let handoff: Handoff = Handoff::of_lock(fx);
                release(guard).await;
                handoff
            },
        )
    };
    let (.., handoff) = within("all to be served", SOON.get(), all).await;
    let mut served = served.into_inner();
    assert_eq!(served.len(), 3, "each is served once: {served:?}");
    served.retain(|name| *name != "another client's");
    assert_eq!(
        served,
        ["first", "second"],
        "waiters of one client must be served in order of arrival; {handoff}"
    );
}

/// Waiters for one key, numbered in the order in which they came.
struct Queue {
    waiters: Vec<JoinHandle<()>>,
    served: mpsc::UnboundedReceiver<(usize, LockGuard)>,
}

impl Queue {
    /// Lets `len` waiters queue for `key`, which must be held. Each comes when the one before has its place.
    async fn form(fx: &AnyFixture, key: &Key, len: usize) -> Self {
        let (sender, served) = mpsc::unbounded_channel();
        let mut waiters = Vec::new();
        let before = traces(fx, key).await;
        for place in 0..len {
            let (sender, locker) = (sender.clone(), client(fx).await);
            let wanted = key.clone();
            let scope = locker.capabilities().scope;
            let wait = async move {
                let guard = locker.lock(wanted.as_str()).await.expect("a wait in a queue");
                let _ = sender.send((place, guard));
            };
            waiters.push(start_waiting(wait).await);
            if scope == Scope::Servers {
                eventually(&format!("waiter {place} to have its place"), SOON.get(), || async {
                    let traces = traces(fx, key).await;
                    if traces == before + place + 1 { Ok(()) } else { Err(format!("{traces} traces")) }
                })
                .await;
            }
        }
        Self { waiters, served }
    }

    async fn leave(&mut self, place: usize) {
        let waiter = &mut self.waiters[place];
        waiter.abort();
        let _ = waiter.await;
    }

    async fn next(&mut self) -> (usize, LockGuard) {
        let served = within("the wait for the next to be served", SOON.get(), self.served.recv()).await;
        served.expect("waiters are left")
    }

    /// Releases `guard`, and expects the waiters to get the key in the order of `places`.
    async fn assert_served(
        &mut self,
        fx: &AnyFixture,
        mut guard: LockGuard,
        places: impl IntoIterator<Item = usize>,
    ) {
        for expected in places {
            let handoff: Handoff = Handoff::of_lock(fx);
            release(guard).await;
            let (place, next): (usize, LockGuard) = self.next().await;
            assert_eq!(place, expected, "waiters must be served in order of arrival; {handoff}");
            guard = next;
        }
        release(guard).await;
    }
}
