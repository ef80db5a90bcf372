//! A fixture with an in-memory server, whose clients can have an injected bug.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::Result;
use lock_conformance::{Data, Fixture, MemoryServer, MemoryStore};
use lock_core::{
    AnyLocker, Key, Locker, Options,
    backend::{BootInstant, Leased},
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
};
use parking_lot::Mutex;

use crate::{
    bug::{Bug, Implementation},
    store::{BuggyStore, Queue},
};

/// State that all clients share, as if the server stored it.
#[derive(Default)]
pub(crate) struct SharedState {
    /// The token counter of each key, and the time at which its lease expires.
    pub(crate) counters: Mutex<HashMap<Key, (u64, BootInstant)>>,
    /// The waiters' tickets, if waiters are served in order.
    pub(crate) queue: Option<Queue>,
    /// Whether maintenance has taken place, after which clients must authenticate again.
    pub(crate) maintained: AtomicBool,
}

pub(crate) struct BuggyFixture {
    server: MemoryServer,
    shared: Arc<SharedState>,
    bug: Option<Bug>,
    implementation: Implementation,
}

impl BuggyFixture {
    pub(crate) fn new(bug: Option<Bug>, implementation: Implementation) -> Self {
        let shared = SharedState {
            queue: (implementation == Implementation::Queue).then(Queue::default),
            ..SharedState::default()
        };
        Self { server: MemoryServer::default(), shared: Arc::new(shared), bug, implementation }
    }
}

impl Fixture for BuggyFixture {
    const NAME: &'static str = "planted";
    const CAPABILITIES: Capabilities =
        Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::ServerData);

    async fn start() -> Result<Self> {
        Ok(Self::new(None, Implementation::Store))
    }

    async fn locker(&self, options: &Options) -> lock_core::Result<AnyLocker> {
        if self.implementation == Implementation::Minimal {
            let bug = self.bug.and_then(|bug| if let Bug::Minimal(bug) = bug { Some(bug) } else { None });
            return planted_locks::connect(self.server.clone(), options, bug);
        }
        let store = BuggyStore::new(MemoryStore::new(&self.server), Arc::clone(&self.shared), self.bug);
        Ok(AnyLocker::new(Locker::new(Leased::new(store, options)?)))
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        Ok(self.server.traces(key))
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        self.server.forget(key);
        Ok(())
    }

    async fn connections(&self) -> Result<usize> {
        Ok(self.server.clients())
    }

    async fn pause(&self) -> Result<()> {
        self.server.pause();
        Ok(())
    }

    async fn resume(&self) -> Result<()> {
        self.server.resume();
        Ok(())
    }

    async fn maintain(&self) -> Result<()> {
        self.shared.maintained.store(true, Ordering::SeqCst);
        Ok(())
    }

    async fn restart(&self, data: Data) -> Result<()> {
        self.server.restart(data);
        if data == Data::Erased {
            self.shared.counters.lock().clear();
        }
        Ok(())
    }
}
