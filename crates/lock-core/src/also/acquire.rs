//! Acquires the primary lock and then the secondary one.
//!
//! The caller acquires the primary lock itself, so that backend's queue works as usual. It then passes the guard to a
//! background task, which acquires the secondary lock. A caller that is no longer polled therefore keeps neither lock.

use std::{future, pin::pin, slice, sync::Arc, time::Duration};

use tokio::{
    runtime::Handle,
    sync::{broadcast, oneshot, watch},
    time,
};

use crate::{
    backend::traits::{Backend, WaitingBackend},
    capabilities::Scope,
    claim::Mode,
    error::{Error, ErrorKind, Result, locker_closed},
    guard::LockGuard,
    holder::listing::LockHolder,
    key::Key,
    locker::Locker,
    request::cleanups::TaskCleanup,
    runtime::{
        background::{background_runtime, runtime_ended},
        priority::low_priority,
    },
    wait::{
        hold_time,
        pickup::{PICKUP_TIMEOUT, Pickup},
    },
};

use super::{
    hold::PairHold,
    secondary::{Clients, Secondary},
};

/// How long a caller waits for the secondary lock before it checks whether it is waiting for itself.
const SELF_CHECK_DELAY: Duration = Duration::from_millis(500);

/// The two lockers.
pub(super) struct Pair<B> {
    pub(super) primary: Locker<B>,
    pub(super) secondary: Secondary,
    /// `None` if the pair was created outside a runtime.
    runtime: Option<Handle>,
    /// Reports that a wait for a secondary lock has failed. Otherwise each caller that is queued for the primary lock
    /// would take another TTL to find out.
    outages: broadcast::Sender<(Key, Error)>,
}

/// What a call does if a lock is held.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfHeld {
    Return,
    Wait,
}

/// The part of a call that runs in the background.
struct Request {
    primary: LockGuard,
    name: Key,
    if_held: IfHeld,
    pickup_timeout: Duration,
    /// `close` waits until this is dropped.
    is_closed: watch::Receiver<bool>,
    cleanup: TaskCleanup,
}

impl<B: Backend> Pair<B> {
    pub(super) fn new(primary: Locker<B>, secondary: Secondary) -> Self {
        Self { primary, secondary, runtime: background_runtime().ok(), outages: broadcast::Sender::new(256) }
    }

    /// Acquires both locks. `acquire_primary` is called again if a lock is lost before the caller has both.
    pub(super) async fn acquire<F: Future<Output = Result<Option<LockGuard>>>>(
        self: &Arc<Self>,
        key: &Key,
        mode: Mode,
        if_held: IfHeld,
        acquire_primary: impl Fn() -> F,
    ) -> Result<Option<LockGuard>> {
        if mode == Mode::Shared && !self.secondary.capabilities().shared {
            let message = "the secondary backend does not support shared locks; use an exclusive lock while both \
                           are in use";
            return Err(Error::new(ErrorKind::Unsupported, message).without_effect().with_key(key));
        }
        let name = self.secondary.name_of(key)?;
        if name == *key && self.primary.id() == self.secondary.locks.id() {
            return Err(same_lock(key));
        }
        let runtime = self.runtime.clone().map_or_else(background_runtime, Ok)?;
        let mut pickup_timeout = PICKUP_TIMEOUT;
        loop {
            let primary = tokio::select! {
                biased;
                error = self.outage(key), if if_held == IfHeld::Wait => Err(error),
                primary = acquire_primary() => primary,
            };
            let Some(primary) = primary? else { return Ok(None) };
            let is_closed = self.primary.watch_close();
            let cleanup = TaskCleanup::default();
            let request = Request {
                primary,
                name: name.clone(),
                if_held,
                pickup_timeout,
                is_closed,
                cleanup: Arc::clone(&cleanup),
            };
            let (caller, response) = oneshot::channel();
            runtime.spawn(low_priority(Arc::clone(self).complete(request, caller)));
            let response = self.primary.cleanups().await_task(key, cleanup, response).await;
            match response.map_err(|_| runtime_ended())? {
                Ok(None) => return Ok(None),
                Ok(Some(pickup)) => match pickup.take() {
                    Some(guard) => return Ok(Some(guard)),
                    // The caller's runtime is slow, and could be too late every time.
                    None => pickup_timeout = pickup_timeout.saturating_mul(2),
                },
                Err(error) if error.kind() != ErrorKind::Lost => return Err(error),
                Err(_) if if_held == IfHeld::Wait => {}
                Err(lost) => {
                    let message =
                        "the primary lock was lost before the secondary one was acquired; try again";
                    return Err(Error::new(ErrorKind::Unavailable, message).with_key(key).with_source(lost));
                }
            }
        }
    }

    /// Returns the TTLs of both lockers, unless one is in-process. Only its guard can free an in-process lock.
    fn ttls(&self) -> Option<[Duration; 2]> {
        let (primary, secondary) = (self.primary.backend(), self.secondary.locks.backend());
        let scopes = [primary.capabilities().scope, secondary.capabilities().scope];
        (!scopes.contains(&Scope::Process))
            .then(|| [primary.retry_policy().ttl(), secondary.retry_policy().ttl()])
    }

    async fn outage(&self, key: &Key) -> Error {
        let mut outages = self.outages.subscribe();
        loop {
            if let Ok((failed, error)) = outages.recv().await
                && failed == *key
            {
                return error;
            }
        }
    }

    /// Adds the secondary lock to the primary one, and offers both to `caller`.
    async fn complete(
        self: Arc<Self>,
        request: Request,
        mut caller: oneshot::Sender<Result<Option<Pickup>>>,
    ) {
        // The bindings are dropped in reverse order, so the cleanup finishes after the guard has been dropped.
        let Request { cleanup: _cleanup, mut is_closed, primary, name, if_held, pickup_timeout } = request;
        let secondary = tokio::select! {
            biased;
            () = caller.closed() => return,
            _ = is_closed.wait_for(|is_closed| *is_closed) => Err(locker_closed().with_key(primary.key())),
            () = primary.lost() => Err(primary.lost_error()),
            secondary = self.acquire_secondary(&primary, &name, if_held) => secondary,
        };
        if let Ok(Some(secondary)) = secondary {
            let guard = PairHold::guard(primary, secondary, self.secondary.capabilities().runs, self.ttls());
            return Pickup::offer(guard, pickup_timeout, |pickup| drop(caller.send(Ok(Some(pickup))))).await;
        }
        // The caller may exit or try again immediately. A failed release is retried in the background.
        let _ = primary.release().await;
        let _ = caller.send(secondary.map(|_| None));
    }

    async fn acquire_secondary(
        &self,
        primary: &LockGuard,
        name: &Key,
        if_held: IfHeld,
    ) -> Result<Option<LockGuard>> {
        let backend = self.secondary.locks.backend();
        let acquire = async {
            match (if_held, primary.is_shared()) {
                (IfHeld::Return, false) => backend.try_lock(name.clone()).await,
                (IfHeld::Return, true) => backend.try_lock_shared(name.clone()).await,
                (IfHeld::Wait, false) => backend.lock(name.clone()).await.map(Some),
                (IfHeld::Wait, true) => backend.lock_shared(name.clone()).await.map(Some),
            }
        };
        let deadlock = async {
            time::sleep(SELF_CHECK_DELAY).await;
            self.check_distinct(primary, name).await?;
            future::pending().await
        };
        let acquire = pin!(acquire);
        let acquired = tokio::select! {
            biased;
            acquired = hold_time::excluding(slice::from_ref(primary), acquire) => acquired,
            error = deadlock, if if_held == IfHeld::Wait => error,
        };
        match &acquired {
            Ok(None) => self.check_distinct(primary, name).await?,
            Err(error) if if_held == IfHeld::Wait => {
                drop(self.outages.send((primary.key().clone(), error.clone())))
            }
            _ => {}
        }
        acquired
    }

    /// Fails if the holder of the secondary lock is `primary` itself. Two URLs can differ and still reach one server.
    async fn check_distinct(&self, primary: &LockGuard, name: &Key) -> Result<()> {
        let is_same = |a: &LockHolder, b: &LockHolder| (&a.id, a.fencing_token) == (&b.id, b.fencing_token);
        // Separate in-process lockers use the same IDs and tokens.
        if self.secondary.clients == Clients::ThisLibrary
            && self.secondary.capabilities().scope != Scope::Process
            && let Ok(Some(theirs)) = self.secondary.locks.holder(name.as_str()).await
            && let Ok(Some(ours)) = self.primary.holder(primary.key().as_str()).await
            && is_same(&ours, &theirs)
        {
            return Err(same_lock(primary.key()));
        }
        Ok(())
    }
}

fn same_lock(key: &Key) -> Error {
    let message = "the secondary lock is the same as the primary one; use another server, prefix or name, or specify \
                   the other library's protocol, as in plain+redis://";
    Error::new(ErrorKind::InvalidInput, message).with_key(key)
}
