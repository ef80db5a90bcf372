//! Collects the locks of a [`MultiGuard`], at a constant cost for each.

use std::{pin::pin, slice};

use futures_util::{StreamExt, future::OptionFuture, stream::FuturesUnordered};
use tokio::time::{self, Instant};

use crate::{
    error::{Error, ErrorKind, Result},
    guard::LockGuard,
    recipes::{multi_guard::MultiGuard, outcome::check_held},
    util::future::BoxFuture,
    validity::LossReason,
    wait::hold_time,
};

/// The result of a call that acquires several locks.
pub(crate) enum Collected {
    All(MultiGuard),
    /// This many locks were acquired before an attempt returned `None`. They have been released.
    Only(usize),
}

/// The locks that a call has acquired so far.
pub(crate) struct Collector {
    /// These keep in-process locks held, so they are dropped before the guards.
    losses: FuturesUnordered<BoxFuture<'static, ()>>,
    held: MultiGuard,
    /// When the maximum hold times must be restarted, if there are any.
    restart_at: Option<Instant>,
}

impl Collector {
    pub(crate) fn new() -> Self {
        Self { losses: FuturesUnordered::new(), held: MultiGuard { guards: Vec::new() }, restart_at: None }
    }

    pub(crate) fn len(&self) -> usize {
        self.held.guards.len()
    }

    pub(crate) fn push(&mut self, guard: LockGuard) {
        self.restart_at = self.restart_at.or(hold_time::restart(slice::from_ref(&guard)));
        self.losses.push(Box::pin(guard.lost_owned()));
        self.held.guards.push(guard);
    }

    /// Runs `wait`, which doesn't count toward the maximum hold time. Fails if a lock is lost first.
    pub(crate) async fn keep_during<F: Future>(&mut self, wait: F) -> Result<F::Output> {
        let mut wait = pin!(wait);
        loop {
            tokio::select! {
                biased;
                Some(()) = self.losses.next() => return check_held(&self.held.guards, None),
                Some(()) = OptionFuture::from(self.restart_at.map(time::sleep_until)) => {
                    self.restart_at = hold_time::restart(&self.held.guards);
                }
                output = &mut wait => return Ok(output),
            }
        }
    }

    /// Releases the locks. This waits, so that a caller that tries a single key next isn't blocked by its own lock.
    pub(crate) async fn give_up(self) -> Result<Collected> {
        let acquired = self.len();
        drop(self.losses);
        let mut failures = self.held.release_each().await.into_iter().filter_map(Result::err);
        failures.find(|error| error.kind() != ErrorKind::Lost).map_or(Ok(Collected::Only(acquired)), Err)
    }

    pub(crate) fn finish(mut self) -> Result<MultiGuard> {
        let guards = &mut self.held.guards;
        guards.sort_unstable_by(|a, b| a.key().cmp(b.key()));
        // A permit that was deleted on the server can be granted again before a renewal has noticed the loss.
        if let Some(pair) = guards.windows(2).find(|pair| pair[0].key() == pair[1].key()) {
            return Err(Error::lost(LossReason::NotOwner).with_key(pair[0].key()));
        }
        check_held(guards, Some(Ok::<(), Error>(())))?;
        hold_time::restart(guards);
        Ok(self.held)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future,
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering::Relaxed},
        },
    };

    use super::*;
    use crate::{guard::InProcessHold, key::Key, token::FencingToken};

    /// Counts how often its key is read.
    struct Counted(Key, Arc<AtomicUsize>);

    impl InProcessHold for Counted {
        fn key(&self) -> &Key {
            self.1.fetch_add(1, Relaxed);
            &self.0
        }

        fn fencing_token(&self) -> FencingToken {
            FencingToken::new(1)
        }
    }

    #[tokio::test]
    async fn collecting_a_lock_or_finding_its_token_does_not_visit_all_others() -> Result<()> {
        const KEYS: usize = 2000;
        let (mut held, reads) = (Collector::new(), Arc::<AtomicUsize>::default());
        for number in 0..KEYS {
            held.push(LockGuard::new(Arc::new(Counted(Key::new(&number.to_string())?, Arc::clone(&reads)))));
            held.keep_during(future::ready(())).await?;
        }
        let guard = held.finish()?;
        assert!((0..KEYS).all(|number| guard.fencing_token(&number.to_string()).is_some()));
        assert!(reads.load(Relaxed) < 100 * KEYS, "{reads:?} reads");
        Ok(())
    }
}
