//! Runs the suite on the in-memory server with an observer, and checks that the end of every acquire and of every held
//! lock is reported exactly once.

use std::{
    process::ExitCode,
    sync::atomic::{AtomicI64, Ordering::Relaxed},
};

use anyhow::Result;
use lock_conformance::{Data, Fixture, MemoryServer, MemoryStore};
use lock_core::{
    AnyLocker, Key, Locker, Options,
    backend::Leased,
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
    observe::{AcquireEnd, HoldEnd, Observer},
};

struct ObservedFixture(MemoryServer);

/// The numbers of acquires in progress, of held locks, and of acquires in total.
#[derive(Debug)]
struct Count {
    acquires: AtomicI64,
    holds: AtomicI64,
    total: AtomicI64,
}

static COUNT: Count =
    Count { acquires: AtomicI64::new(0), holds: AtomicI64::new(0), total: AtomicI64::new(0) };

impl Observer for &'static Count {
    fn acquire_began(&self, _: &Key) {
        self.acquires.fetch_add(1, Relaxed);
        self.total.fetch_add(1, Relaxed);
    }

    fn acquire_ended(&self, acquire: &AcquireEnd<'_>) {
        self.acquires.fetch_sub(1, Relaxed);
        self.holds.fetch_add(i64::try_from(acquire.count).expect("a small number"), Relaxed);
    }

    fn hold_ended(&self, _: &HoldEnd<'_>) {
        self.holds.fetch_sub(1, Relaxed);
    }
}

impl Fixture for ObservedFixture {
    const NAME: &'static str = "memory, observed";
    const CAPABILITIES: Capabilities =
        Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::ServerData);

    async fn start() -> Result<Self> {
        Ok(Self(MemoryServer::default()))
    }

    async fn locker(&self, options: &Options) -> lock_core::Result<AnyLocker> {
        let locker = Locker::new(Leased::new(MemoryStore::new(&self.0), options)?);
        Ok(AnyLocker::new(locker.observed(&COUNT)))
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        Ok(self.0.traces(key))
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        self.0.forget(key);
        Ok(())
    }

    async fn connections(&self) -> Result<usize> {
        Ok(self.0.clients())
    }

    async fn pause(&self) -> Result<()> {
        self.0.pause();
        Ok(())
    }

    async fn resume(&self) -> Result<()> {
        self.0.resume();
        Ok(())
    }

    async fn restart(&self, data: Data) -> Result<()> {
        self.0.restart(data);
        Ok(())
    }
}

fn main() -> ExitCode {
    let code = lock_conformance::run::<ObservedFixture>();
    let Count { acquires, holds, total } = &COUNT;
    println!("{} acquires were observed", total.load(Relaxed));
    assert_eq!(
        (acquires.load(Relaxed), holds.load(Relaxed)),
        (0, 0),
        "the end of every acquire and lock must be reported"
    );
    code
}
