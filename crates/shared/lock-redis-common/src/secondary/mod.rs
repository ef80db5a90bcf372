//! The lock of other Redis libraries: a string with a TTL, on one server or on a majority of several.

mod request;
mod servers;

use std::time::Duration;

use lock_core::{
    FencingToken, LockGuard, Locker, Options, Result, Secondary,
    backend::{AcquireReply, Acquirer, Claim, LeaseStore, Leased, Outcome, Released, Renewal, WaitingStore},
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
};
use tokio::time;

use crate::{
    config::Target,
    error::invalid_input,
    protocol::names::is_reserved,
    secondary::{request::Action, servers::Servers},
};

/// The average delay between a waiter's first attempts. Other libraries poll about every 100 ms, but all of their
/// waiters do, whereas only the holder of our primary lock does.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// After this many attempts, a waiter slows down to the 20 attempts per second of [`Acquirer::wait`].
const FAST_POLLS: usize = 1000;

/// Implements `lock_setnx::secondary` and `lock_redlock::secondary`.
#[doc(hidden)]
#[inline]
#[expect(clippy::manual_async_fn, reason = "an `async fn` would be compiled even if no application calls it")]
pub fn secondary(targets: Vec<Target>, options: &Options) -> impl Future<Output = Result<Secondary>> {
    async move {
        let store = PlainStore {
            servers: Servers::connect(targets, options).await?,
            prefix: options.prefix().to_owned(),
        };
        Ok(Secondary::foreign(Locker::new(Leased::new(store, options)?)))
    }
}

struct PlainStore {
    servers: Servers,
    prefix: String,
}

impl LeaseStore for PlainStore {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Servers, Waiting::Polling, TokenOrder::Locker)
    }

    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        if is_reserved(&self.prefix, claim.key().as_str()) {
            return Err(invalid_input(
                "the secondary lock's name is a Redis key that this library uses for its own data; use the other \
                 library's name for the lock, or choose a different prefix",
            ));
        }
        let round = self.servers.send(Action::Acquire, claim).await;
        let effect = round.effect();
        // A split vote is contention, even if a server that is down could have decided it.
        Ok(if !round.is_split() && round.outcome()? {
            AcquireReply::Granted { token: FencingToken::new(0), ttl: claim.ttl() }
        } else {
            AcquireReply::Busy { free_in: POLL_INTERVAL, effect }
        })
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal> {
        Ok(Renewal::of(self.servers.send(Action::Renew, claim).await.outcome()?, claim.ttl()))
    }

    async fn release(&self, claim: &Claim) -> Result<Released> {
        let was_held = self.servers.send(Action::Release, claim).await.outcome()?;
        Ok(if was_held { Released::Freed } else { Released::NotOwner })
    }

    async fn undo(&self, claim: &Claim, _: impl FnMut() + Send) -> Result<()> {
        self.servers.send(Action::Undo, claim).await.outcome().map(drop)
    }

    async fn verify(&self, claim: &Claim) -> Result<bool> {
        self.servers.send(Action::Verify, claim).await.outcome()
    }
}

impl WaitingStore for PlainStore {
    async fn lock(&self, acquirer: &Acquirer<'_, Self>) -> Result<LockGuard> {
        for _ in 0..FAST_POLLS {
            // why: other libraries send no notifications. The jitter avoids polling in step with their holders.
            time::sleep(POLL_INTERVAL.mul_f64(rand::random_range(0.5..1.5))).await;
            match acquirer.once().await {
                Ok(Outcome::Acquired(guard)) => return Ok(guard),
                Ok(_) => {}
                // `wait` retries, and reports the error if it persists.
                Err(_) => break,
            }
        }
        acquirer.wait(&mut self.listener(acquirer.key(), acquirer.mode())).await
    }
}
