//! A backend made of leases, with one lease for each lock.

use std::{fmt, future::Future, sync::Arc};

use crate::{
    attempt::{Outcome, Refusal, attempt_once},
    capabilities::Capabilities,
    cards,
    contract::{Backend, WaitingBackend},
    engine::Engine,
    error::Result,
    guard::LockGuard,
    inspect::Inspector,
    key::Key,
    local_waiters::{Contender, LocalWaiters},
    movable::{MovableLease, OpenEpochs},
    options::Options,
    store::LeaseStore,
    waiting::{Acquirer, WaitingStore},
};

/// Makes a [`Backend`] of a [`LeaseStore`].
///
/// One background task renews all leases and undoes abandoned claims. The task runs in the [background
/// runtime](crate::backend::background_runtime), and ends with the last locker and guard. An uncontended acquire or
/// release is done on the caller's own task.
pub struct Leased<S: LeaseStore> {
    pub(crate) engine: Arc<Engine<S>>,
    waiters: Arc<LocalWaiters>,
}

impl<S: LeaseStore> Leased<S> {
    /// Starts the background task of `store`.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](crate::ErrorKind::InvalidInput): the options contradict each other.
    /// [`Closed`](crate::ErrorKind::Closed): not called within a tokio runtime.
    pub fn new(store: S, options: &Options) -> Result<Self> {
        Self::start(store, options, None)
    }

    /// As [`new`](Self::new), with slots: a claim is granted only while the slot of its key is open.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn movable(store: S, options: &Options) -> Result<Self>
    where
        S: MovableLease,
    {
        Self::start(store, options, Some(Arc::default()))
    }

    fn start(store: S, options: &Options, epochs: Option<Arc<OpenEpochs>>) -> Result<Self> {
        let engine = Engine::start(store, options, epochs)?;
        cards::keep(&engine, options);
        Ok(Self { engine, waiters: Arc::default() })
    }

    /// Returns the store.
    #[must_use]
    pub fn store(&self) -> &S {
        &self.engine.store
    }

    /// Bounds a request with the request timeout.
    ///
    /// # Errors
    ///
    /// [`Unavailable`](crate::ErrorKind::Unavailable): no answer in time. Otherwise the error of `request`.
    ///
    /// # Cancel safety
    ///
    /// As that of `request`.
    pub async fn bounded<T: Send>(&self, request: impl Future<Output = Result<T>> + Send) -> Result<T> {
        self.engine.bounded(request).await
    }
}

impl<S: LeaseStore> Drop for Leased<S> {
    fn drop(&mut self) {
        self.engine.remove_locker();
    }
}

impl<S: LeaseStore> fmt::Debug for Leased<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leased").field("timing", &self.engine.timing).finish_non_exhaustive()
    }
}

impl<S: LeaseStore> Backend for Leased<S> {
    fn capabilities(&self) -> Capabilities {
        self.engine.store.capabilities()
    }

    async fn try_lock(&self, key: Key) -> Result<Option<LockGuard>> {
        Ok(attempt_once(&self.engine, &key, false).await?.ok())
    }

    async fn close(&self) {
        self.engine.close().await;
    }

    async fn read_record(&self, key: &Key) -> Result<Option<String>> {
        self.engine.check_open()?;
        self.engine.bounded(self.engine.store.read_record(key)).await
    }

    fn inspect(&self) -> Option<Inspector<'_>> {
        Some(Inspector::new(self.store().inspect()?).with_limit(self.engine.timing.request_timeout()))
    }
}

impl<S: WaitingStore> WaitingBackend for Leased<S> {
    async fn lock(&self, key: Key) -> Result<LockGuard> {
        let mut refused = None;
        if let Some(first) = self.waiters.come_first(&key) {
            let _asking = self.engine.asks();
            match attempt_once(&self.engine, &key, true).await? {
                Ok(guard) => return Ok(guard),
                Err(refusal) => refused = Some((first, refusal)),
            }
        }
        let contend = |contender, refused| contend(Arc::clone(&self.engine), contender, refused);
        // Boxed because waiting is rare, and would otherwise enlarge the future of every acquire.
        Box::pin(self.waiters.wait(&key, &self.engine.runtime, refused, contend)).await
    }
}

/// Acquires the key again and again for the waiters in line, until the line is empty.
async fn contend<S: WaitingStore>(
    engine: Arc<Engine<S>>,
    contender: Contender,
    mut refused: Option<Refusal<S>>,
) {
    // A first try fails at once, as that of a caller that comes alone does, also after others have overtaken that
    // caller; `lock` waits out failures that may pass.
    let mut has_answer = refused.is_some();
    while !contender.finish() {
        let acquirer = Acquirer::new(&engine, contender.key().clone(), refused.take());
        let locking = async {
            if !has_answer && let Outcome::Acquired(guard) = acquirer.once().await? {
                return Ok(guard);
            }
            engine.store.lock(&acquirer).await
        };
        let locked = {
            // Dropped after `locking`, whose claim is then noted for an undo: `close` waits until no waiter has
            // anything left at the servers.
            let _asking = engine.asks();
            tokio::select! {
                biased;
                locked = locking => locked,
                error = engine.closed() => Err(error),
                () = contender.deserted() => continue,
            }
        };
        match locked {
            Ok(guard) => {
                has_answer = true;
                contender.offer(guard).await;
            }
            Err(error) => return contender.fail(&error.with_key(acquirer.key())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        sync::{
            Barrier,
            atomic::{AtomicBool, Ordering},
        },
        thread,
        time::Duration,
    };

    use futures_util::FutureExt;
    use tokio::{runtime::Runtime, time};

    use super::*;
    use crate::{
        claim::Claim,
        error::Effect,
        store::{AcquireReply, Scripted},
    };

    impl<F: Fn(&Claim) -> AcquireReply + Send + Sync + 'static> WaitingStore for Scripted<F> {}

    /// Makes a locker for servers on which another client holds each key.
    fn refused(asked: impl Fn() + Send + Sync + 'static) -> Leased<impl WaitingStore> {
        let busy = Scripted(move |_: &Claim| {
            asked();
            AcquireReply::Busy { free_in: Duration::from_secs(60), effect: Effect::None }
        });
        Leased::new(busy, &Options::default()).unwrap()
    }

    #[tokio::test]
    async fn nobody_comes_first_while_another_waits() {
        let key = Key::new("orders/42").unwrap();
        for _ in 0..200 {
            let (answer, was_asked) = (Arc::new(Barrier::new(2)), AtomicBool::new(false));
            let first_answer = Arc::clone(&answer);
            let locks = refused(move || {
                if !was_asked.swap(true, Ordering::Relaxed) {
                    first_answer.wait();
                }
            });
            let mut waiting = pin!(locks.lock(key.clone()));
            let waits = AtomicBool::new(false);
            let later = || {
                answer.wait();
                while !waits.load(Ordering::Relaxed) {
                    assert!(locks.waiters.come_first(&key).is_none(), "this caller would be served before");
                }
            };
            thread::scope(|scope| {
                scope.spawn(later);
                assert!(waiting.as_mut().now_or_never().is_none(), "the key is held");
                waits.store(true, Ordering::Relaxed);
            });
        }
    }

    #[test]
    fn a_locker_is_closed_outside_of_a_runtime() {
        let locks = Runtime::new().unwrap().block_on(async { refused(|| {}) });
        let mut closing = pin!(locks.close());
        let is_closed = (0..1000).any(|_| {
            thread::sleep(Duration::from_millis(10)); // why: a bounded poll of a condition
            closing.as_mut().now_or_never().is_some()
        });
        assert!(is_closed, "nothing is left to undo");
    }

    /// The thread that gives up a place in a queue may be held up until the place is undone.
    #[tokio::test]
    async fn the_background_ends_however_late_a_place_is_given_up() {
        let locks = refused(|| {});
        let engine = Arc::clone(&locks.engine);
        let place = engine.expect_undo();
        drop(locks);
        // why: the task must have gone to sleep, of which it tells nobody
        time::sleep(Duration::from_millis(100)).await;
        drop(place);
        let left = Arc::downgrade(&engine);
        drop(engine);
        let ended = async {
            while left.strong_count() > 0 {
                time::sleep(Duration::from_millis(5)).await; // why: a bounded poll of a condition
            }
        };
        time::timeout(Duration::from_secs(5), ended).await.expect("nothing is left to do");
    }
}
