//! What lock-core makes of any store: observed, logged, polled as callers like, and on networks that fail.

use std::{sync::Arc, time::Duration};

use lock_conformance::{
    Fault, Faults, FaultyStore, HANG_TIMEOUT, MemoryServer, MemoryStore, Operation, becomes, log, soon,
};
use lock_core::{Backoff, ErrorKind, Key, LockGuard, Locker, Options, backend::Leased};
use tokio::time;

mod faults;
mod logs;
mod observer;
mod permits;
mod polls;

type Memory = Locker<Leased<MemoryStore>>;
type Faulty = Locker<Leased<FaultyStore>>;

fn memory(server: &MemoryServer, options: &Options) -> Memory {
    Locker::new(Leased::new(MemoryStore::new(server), options).expect("valid options within a runtime"))
}

/// A client whose requests fail when the test says so.
fn faulty(server: &MemoryServer, faults: &Faults, options: &Options) -> Faulty {
    let store = FaultyStore::new(MemoryStore::new(server), faults);
    Locker::new(Leased::new(store, options).expect("valid options within a runtime"))
}

/// Options under which renewals come often and the deadline soon.
fn brief() -> Options {
    Options::default()
        .with_ttl(Duration::from_secs(1))
        .with_renew_every(Duration::from_millis(100))
        .with_request_timeout(Duration::from_millis(100))
        .with_min_validity(Duration::from_millis(200))
}
