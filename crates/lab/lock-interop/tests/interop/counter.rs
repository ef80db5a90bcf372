//! A counter that only the clients' locks protect, and the schedules in which clients increment it.
//!
//! The test reads the counter when a client reports that it has the lock, and writes it just before that client
//! releases the lock or is killed. Any overlap between two holders therefore loses an update.

use std::{
    sync::atomic::{AtomicU32, Ordering::SeqCst},
    thread::{self, ScopedJoinHandle},
    time::Duration,
};

use anyhow::{Result, ensure};
use test_cluster::Scaled;

use crate::client::{Client, TIMEOUT};

/// How often a client increments the counter in [`Counter::work`].
const ROUNDS: u32 = 20;

/// How long a client under load holds the lock, and how long it then leaves it to the others.
const PACE: Duration = Duration::from_millis(5);

/// How long a waiter gets to acquire a lock that it must not acquire.
const CHANCE: Scaled = Scaled::from_millis(250);

#[derive(Default)]
pub(crate) struct Counter {
    value: AtomicU32,
    updates: AtomicU32,
}

impl Counter {
    /// Returns the number of updates. Fails if any was lost.
    pub(crate) fn check(&self) -> Result<u32> {
        let updates: u32 = self.updates.load(SeqCst);
        ensure!(
            self.lost() == 0,
            "two clients held the lock: {} of {updates} updates were lost",
            self.lost()
        );
        Ok(updates)
    }

    /// Increments the counter [`ROUNDS`] times.
    pub(crate) fn work(&self, client: &Client) -> Result<()> {
        (0..ROUNDS).try_for_each(|_| self.increment(client))
    }

    /// Lets all `clients` [`work`](Self::work) concurrently.
    pub(crate) fn contend<const N: usize>(&self, clients: [&mut Client; N]) -> Result<()> {
        thread::scope(|scope| join(clients.map(|client| scope.spawn(move || self.work(client)))))
    }

    pub(crate) fn increment(&self, client: &Client) -> Result<()> {
        client.call("lock")?;
        let value: u32 = self.read();
        thread::sleep(PACE); // why: a second holder needs time to read the same value
        self.write(value + 1);
        client.call("unlock")?;
        thread::sleep(PACE); // why: clients that poll only get a lock that stays free for a while
        Ok(())
    }

    /// Lets each client request the lock while the other holds it.
    pub(crate) fn take_turns(&self, a: &Client, b: &Client) -> Result<()> {
        self.both_orders(a, b, CHANCE.get())
    }

    /// Kills `holder` while it holds the lock and `waiter` waits for it.
    pub(crate) fn kill_holder(&self, holder: Client, waiter: &Client) -> Result<()> {
        holder.call("lock")?;
        self.hand_over(waiter, CHANCE.get(), || {
            drop(holder);
            Ok(())
        })
    }

    /// The control for [`take_turns`](Self::take_turns): fails unless an update is lost in both orders. The holder
    /// waits until the other client has the lock too, so the result doesn't depend on the speed of the machine.
    pub(crate) fn expect_lost_updates(a: &Client, b: &Client) -> Result<()> {
        let counter = Self::default();
        counter.both_orders(a, b, TIMEOUT.get())?;
        ensure!(counter.lost() == 2, "the control must lose 2 updates, but lost {}", counter.lost());
        Ok(())
    }

    fn both_orders(&self, a: &Client, b: &Client, chance: Duration) -> Result<()> {
        [(a, b), (b, a)].into_iter().try_for_each(|(holder, waiter)| {
            holder.call("lock")?;
            self.hand_over(waiter, chance, || holder.call("unlock"))
        })
    }

    /// Increments the counter for the current holder and for `waiter`, which requests the lock between the holder's
    /// read and write.
    fn hand_over(
        &self,
        waiter: &Client,
        chance: Duration,
        release: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let value: u32 = self.read();
        waiter.send("lock")?;
        let early_read: Option<u32> = waiter.responds_within("lock", chance)?.then(|| self.read());
        self.write(value + 1);
        release()?;
        if early_read.is_none() {
            waiter.wait_for("lock")?;
        }
        self.write(early_read.unwrap_or_else(|| self.read()) + 1);
        waiter.call("unlock")
    }

    fn read(&self) -> u32 {
        self.value.load(SeqCst)
    }

    fn write(&self, value: u32) {
        self.value.store(value, SeqCst);
        self.updates.fetch_add(1, SeqCst);
    }

    fn lost(&self) -> u32 {
        self.updates.load(SeqCst) - self.read()
    }
}

/// Waits for `threads`, and returns the first error.
pub(crate) fn join<const N: usize>(threads: [ScopedJoinHandle<'_, Result<()>>; N]) -> Result<()> {
    threads.into_iter().try_for_each(|thread| thread.join().expect("a client's thread panicked"))
}
