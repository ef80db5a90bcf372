//! The guard's side of a lock on the simulated servers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use lock_core::{
    __private::fallback_runtime,
    FencingToken, Key, LockGuard, LossReason, Result,
    backend::{
        BootInstant, BoxFuture, Durability, Hold, OwnerId, Release, Validity, check_not_lost, no_detach,
    },
    inspect::LockHolder,
};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    task::JoinSet,
    time::{self, Instant},
};

use crate::testing::{
    TestBackend,
    servers::{Entry, Servers, State},
};

/// IDs are unique across all simulated servers, because `also_locking` compares them.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

impl TestBackend {
    /// Stores `lock` on the servers, and returns a guard that can lose it.
    pub(super) fn guard(&self, lock: LockGuard) -> LockGuard {
        self.insert(&mut self.servers.lock(), lock, |id| id.to_string())
    }

    /// Like [`guard`](Self::guard). `holder_id` derives the ID for listings from that of the entry.
    pub(super) fn insert(
        &self,
        state: &mut State,
        lock: LockGuard,
        holder_id: impl FnOnce(u64) -> String,
    ) -> LockGuard {
        let hold = TestHold {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            key: lock.key().clone(),
            token: FencingToken::new(
                lock.fencing_token().get() + state.resumes.get(lock.key()).unwrap_or(&0),
            ),
            is_shared: lock.is_shared(),
            validity: Arc::new(Validity::until(BootInstant::NEVER)),
            servers: Arc::clone(&self.servers),
            limit: Mutex::default(),
        };
        let mut holder = LockHolder::new(hold.key.clone(), hold.token, holder_id(hold.id));
        holder.since = Some(SystemTime::now());
        holder.identity.clone_from(&self.identity);
        holder.reader_id = hold.is_shared.then(|| holder.id.clone());
        let validity = Arc::clone(&hold.validity);
        let entry = Entry { lock, holder, validity, is_releasable: true, detached_until: None };
        state.entries.entry(hold.key.as_str().to_owned()).or_default().insert(hold.id, entry);
        LockGuard::new(Arc::new(hold))
    }
}

struct TestHold {
    id: u64,
    key: Key,
    token: FencingToken,
    is_shared: bool,
    validity: Arc<Validity>,
    servers: Arc<Servers>,
    /// When the lock reaches its maximum hold time, and the task that frees it then. Dropping the set aborts the task.
    limit: Mutex<Option<(Instant, JoinSet<()>)>>,
}

impl TestHold {
    /// Invalidates the lock if it has reached its limit, and returns the time until then.
    fn check_limit(&self) -> Duration {
        let remaining = self.limit.lock().as_ref().map_or(Duration::MAX, |(at, _)| *at - Instant::now());
        if remaining.is_zero() {
            self.validity.end(LossReason::MaxHold);
        }
        remaining
    }

    fn simulate_request(&self) -> Result<()> {
        check_not_lost(self)?;
        self.servers.check_available(&self.key)
    }
}

impl Hold for TestHold {
    fn key(&self) -> &Key {
        &self.key
    }

    fn fencing_token(&self) -> FencingToken {
        self.token
    }

    fn is_shared(&self) -> bool {
        self.is_shared
    }

    fn remaining(&self) -> Duration {
        self.check_limit().min(self.validity.remaining())
    }

    fn set_hold_limit(&self, at: BootInstant) -> Result<()> {
        check_not_lost(self)?;
        let fallback: Option<Handle> = fallback_runtime();
        let _entered = fallback.as_ref().map(Handle::enter);
        // This uses tokio's clock, so that a test can advance it.
        let at =
            Instant::now().checked_add(at.since(BootInstant::now())).filter(|_| at != BootInstant::NEVER);
        *self.limit.lock() = at.map(|at| {
            let (validity, servers) = (Arc::clone(&self.validity), Arc::clone(&self.servers));
            let (key, id, mut timer) = (self.key.clone(), self.id, JoinSet::new());
            timer.spawn(async move {
                time::sleep_until(at).await;
                validity.end(LossReason::MaxHold);
                servers.remove_if(&key, id, |entry| entry.is_releasable);
            });
            (at, timer)
        });
        Ok(())
    }

    fn loss(&self) -> Option<LossReason> {
        self.check_limit();
        self.validity.reason()
    }

    fn lost(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.validity.ended())
    }

    fn verify(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { self.simulate_request() })
    }

    fn write_record<'a>(&'a self, text: &'a str, _: Durability) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.simulate_request()?;
            self.servers.lock().records.insert(self.key.clone(), text.to_owned());
            Ok(())
        })
    }

    fn detach(&self, owner: OwnerId, valid_for: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if self.is_shared || !self.servers.capabilities.detach {
                return Err(no_detach());
            }
            self.simulate_request()?;
            self.servers.detach(&self.key, self.id, owner, valid_for)
        })
    }

    fn release(self: Arc<Self>) -> Release {
        let result = self.simulate_request();
        self.abandon();
        Release::Done(result)
    }

    fn abandon(self: Arc<Self>) {
        self.servers.remove_if(&self.key, self.id, |entry| entry.is_releasable);
    }
}
