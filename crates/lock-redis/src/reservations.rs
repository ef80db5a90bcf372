//! What happens when a waiter does not come at its turn: the reservation runs out, and the key is handed on.

use std::{collections::HashMap, fmt, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    time::{self, Instant},
};

use crate::{names::Names, node::Answer};

/// How long a key is reserved for the waiter whose turn it is. The scripts of the queues say the same.
pub const RESERVATION: Duration = Duration::from_millis(500);

/// A little more than a reservation, since the server begins to count a little later.
const OVER: Duration = RESERVATION.saturating_add(Duration::from_millis(25));

/// How long an answer is waited for. While it is, nobody else looks after the key from here.
const LONGEST: Duration = RESERVATION.saturating_mul(4);

/// The flag that a script returns if it has reserved a key for a waiter.
const HANDED_ON: u8 = 2;

impl Answer<u8> {
    /// Returns whether the end of a claim has reserved the key for a waiter, or a copy may have that nobody heard.
    #[must_use]
    pub fn may_have_handed_on(&self) -> bool {
        self.value & HANDED_ON != 0 || self.repeated
    }
}

/// Hands on a key that is free.
pub trait HandOn: Send + Sync + 'static {
    /// Reserves the key for the next waiter, if the key is free and not reserved. Returns whether there was a next
    /// waiter. Without an answer, the key is left to the waiters: each looks once per TTL. The future is dropped after
    /// two seconds.
    fn hand_on(&self, names: &Names) -> impl Future<Output = bool> + Send;
}

/// Looks after the keys that were handed on from here. A key is looked at only when its last reservation must be over,
/// so a key that is handed on again and again costs nothing.
pub struct Reservations<H> {
    servers: Arc<H>,
    handed_on: Arc<Mutex<HashMap<String, Instant>>>,
    runtime: Handle,
}

impl<H: HandOn> Reservations<H> {
    /// Makes reservations that look after no keys yet. Their tasks will live in `runtime`.
    #[must_use]
    pub fn new(servers: Arc<H>, runtime: Handle) -> Self {
        Self { servers, handed_on: Arc::default(), runtime }
    }

    /// Hands the key on once more if the waiter does not come, and so on until a waiter comes or none is left.
    pub fn watch(&self, names: &Names) {
        let mut handed_on = self.handed_on.lock();
        if let Some(last) = handed_on.get_mut(names.lock()) {
            *last = Instant::now();
            return;
        }
        handed_on.insert(names.lock().to_owned(), Instant::now());
        self.runtime.spawn(look_after(Arc::clone(&self.servers), Arc::clone(&self.handed_on), names.clone()));
    }
}

async fn look_after<H: HandOn>(
    servers: Arc<H>,
    handed_on: Arc<Mutex<HashMap<String, Instant>>>,
    names: Names,
) {
    let last = || handed_on.lock().get(names.lock()).copied();
    while let Some(seen) = last() {
        time::sleep_until(seen + OVER).await;
        if last() != Some(seen) {
            continue;
        }
        let again = time::timeout(LONGEST, servers.hand_on(&names)).await.unwrap_or(false);
        let mut handed_on = handed_on.lock();
        if again {
            handed_on.insert(names.lock().to_owned(), Instant::now());
        } else if handed_on.get(names.lock()) == Some(&seen) {
            handed_on.remove(names.lock());
        }
    }
}

impl<H> fmt::Debug for Reservations<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservations").finish_non_exhaustive()
    }
}
