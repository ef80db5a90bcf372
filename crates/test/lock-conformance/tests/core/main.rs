//! Tests of what lock-core adds to any store: observers, logging, and tolerance of unusual polling and network faults.

use std::{sync::Arc, time::Duration};

use lock_conformance::{
    Fault, Faults, FaultyStore, HANG_TIMEOUT, MemoryServer, MemoryStore, Operation, becomes, log, soon,
};
use lock_core::{Backoff, ErrorKind, Key, LockGuard, Locker, Options, backend::Leased};
use tokio::time;

mod faults;
mod harness;
mod logs;
mod nesting;
mod observer;
mod permits;
mod polls;
mod retries;
mod secondary;

type Memory = Locker<Leased<MemoryStore>>;
type Faulty = Locker<Leased<FaultyStore>>;

fn memory(server: &MemoryServer, options: &Options) -> Memory {
    log::capture();
    Locker::new(Leased::new(MemoryStore::new(server), options).expect("valid options within a runtime"))
}

/// Creates a client whose requests fail as scheduled in `faults`.
fn faulty(server: &MemoryServer, faults: &Faults, options: &Options) -> Faulty {
    let store = FaultyStore::new(MemoryStore::new(server), faults);
    Locker::new(Leased::new(store, options).expect("valid options within a runtime"))
}

/// Options with frequent renewals and a short TTL.
fn short_ttl() -> Options {
    Options::default()
        .with_ttl(Duration::from_secs(1))
        .with_renew_every(Duration::from_millis(100))
        .with_request_timeout(Duration::from_millis(100))
        .with_min_validity(Duration::from_millis(200))
}
