//! Reserves a key for the next waiter when a reservation expires unused.

use std::{collections::HashMap, fmt, sync::Arc, time::Duration};

use lock_core::backend::low_priority;
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::Semaphore,
    time::{self, Instant},
};

use crate::{client::Response, protocol::names::Names};

/// How long a key is reserved for the next waiter. The queue scripts use the same value.
pub const RESERVATION: Duration = Duration::from_millis(500);

/// When to check a reserved key. It is slightly longer than a reservation, whose timer starts later on the server.
const CHECK_DELAY: Duration = RESERVATION.saturating_add(Duration::from_millis(25));

/// The timeout for [`HandOn::hand_on`]. While that request is in flight, no other task of this client checks the key.
const REQUEST_TIMEOUT: Duration = RESERVATION.saturating_mul(4);

/// The number of [`HandOn::hand_on`] requests that can be in flight. Renewals are queued behind them on the connection.
const MAX_IN_FLIGHT: usize = 256;

/// The flag that a script returns if it has reserved a key for a waiter.
const RESERVED: u8 = 2;

impl Response<u8> {
    /// Returns whether this request, or an earlier attempt without a response, may have reserved the key for a waiter.
    #[must_use]
    pub fn may_have_reserved(&self) -> bool {
        self.value & RESERVED != 0 || self.repeated
    }
}

/// Offers a free key to the next waiter.
pub trait HandOn: Send + Sync + 'static {
    /// Reserves the key for the next waiter, if the key is free and not reserved. Returns whether there was a next
    /// waiter. If there is no response, the waiters find the free key themselves, because each polls once per TTL. The
    /// future is dropped after two seconds.
    fn hand_on(&self, names: &Names) -> impl Future<Output = bool> + Send;
}

/// Monitors the keys that this client has reserved for waiters. A key is only checked once its last reservation must
/// have expired, so frequent handoffs cost nothing extra.
pub struct Reservations<H> {
    servers: Arc<H>,
    reserved_at: Arc<Mutex<HashMap<String, Instant>>>,
    in_flight: Arc<Semaphore>,
    runtime: Handle,
}

impl<H: HandOn> Reservations<H> {
    /// Creates a monitor without any keys. Its tasks run in `runtime`.
    #[must_use]
    pub fn new(servers: Arc<H>, runtime: Handle) -> Self {
        Self {
            servers,
            reserved_at: Arc::default(),
            in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            runtime,
        }
    }

    /// Offers the key to the next waiter if the current one doesn't take it, until one does or none is left.
    pub fn watch(&self, names: &Names) {
        let mut reserved_at = self.reserved_at.lock();
        if let Some(last) = reserved_at.get_mut(names.lock()) {
            *last = Instant::now();
            return;
        }
        reserved_at.insert(names.lock().to_owned(), Instant::now());
        self.runtime.spawn(low_priority(monitor(
            Arc::clone(&self.servers),
            Arc::clone(&self.reserved_at),
            Arc::clone(&self.in_flight),
            names.clone(),
        )));
    }

    /// Runs `request`, and then [watches](Self::watch) the key, even if the request fails or is cancelled.
    ///
    /// Use this to free a key without a claim, because no cleanup follows such a request.
    pub async fn watch_after<T>(&self, names: &Names, request: impl Future<Output = T>) -> T {
        let _watch = WatchOnDrop(self, names);
        request.await
    }
}

struct WatchOnDrop<'a, H: HandOn>(&'a Reservations<H>, &'a Names);

impl<H: HandOn> Drop for WatchOnDrop<'_, H> {
    fn drop(&mut self) {
        self.0.watch(self.1);
    }
}

async fn monitor<H: HandOn>(
    servers: Arc<H>,
    reserved_at: Arc<Mutex<HashMap<String, Instant>>>,
    in_flight: Arc<Semaphore>,
    names: Names,
) {
    let last = || reserved_at.lock().get(names.lock()).copied();
    while let Some(seen) = last() {
        time::sleep_until(seen + CHECK_DELAY).await;
        let _permit = in_flight.acquire().await.expect("the semaphore is never closed");
        if last() != Some(seen) {
            continue;
        }
        let is_reserved = time::timeout(REQUEST_TIMEOUT, servers.hand_on(&names)).await.unwrap_or(false);
        let mut reserved_at = reserved_at.lock();
        if is_reserved {
            reserved_at.insert(names.lock().to_owned(), Instant::now());
        } else if reserved_at.get(names.lock()) == Some(&seen) {
            reserved_at.remove(names.lock());
        }
    }
}

impl<H> fmt::Debug for Reservations<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservations").finish_non_exhaustive()
    }
}
