//! The server in memory, with clients that have a bug.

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
    AnyLocker, Capabilities, Key, Locker, Options, Scope, TokenOrder, Waiting,
    backend::{BootInstant, Leased},
};
use parking_lot::Mutex;

use crate::{
    bug::{Bug, Soil},
    store::{BuggyStore, Queue},
};

/// What the clients share, as if the server kept it.
#[derive(Default)]
pub(crate) struct Kept {
    /// Counters of tokens, each with the end of its lease.
    pub(crate) counters: Mutex<HashMap<Key, (u64, BootInstant)>>,
    /// The tickets of those who wait, if they are to be served in order.
    pub(crate) queue: Option<Queue>,
    /// Whether the servers want another login.
    pub(crate) maintained: AtomicBool,
}

pub(crate) struct Planted {
    server: MemoryServer,
    kept: Arc<Kept>,
    bug: Option<Bug>,
    soil: Soil,
}

impl Planted {
    pub(crate) fn new(bug: Option<Bug>, soil: Soil) -> Self {
        let kept = Kept { queue: (soil == Soil::Queue).then(Queue::default), ..Kept::default() };
        Self { server: MemoryServer::default(), kept: Arc::new(kept), bug, soil }
    }
}

impl Fixture for Planted {
    const NAME: &'static str = "planted";
    const CAPABILITIES: Capabilities =
        Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::ServerData);

    async fn start() -> Result<Self> {
        Ok(Self::new(None, Soil::Store))
    }

    async fn locker(&self, options: &Options) -> lock_core::Result<AnyLocker> {
        if self.soil == Soil::Small {
            let mistake =
                self.bug.and_then(|bug| if let Bug::Small(mistake) = bug { Some(mistake) } else { None });
            return planted_locks::connect(self.server.clone(), options, mistake);
        }
        let store = BuggyStore::new(MemoryStore::new(&self.server), Arc::clone(&self.kept), self.bug);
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
        self.kept.maintained.store(true, Ordering::SeqCst);
        Ok(())
    }

    async fn restart(&self, data: Data) -> Result<()> {
        self.server.restart(data);
        if data == Data::Erased {
            self.kept.counters.lock().clear();
        }
        Ok(())
    }
}
