//! Guarantees that the conformance suite doesn't cover, tested on real ZooKeeper servers.

mod admin;
mod batches;
mod common;
mod errors;
mod handoff;
mod losses;
mod permits;
mod rotation;
mod secondary;
mod servers;
#[cfg(feature = "tls")]
mod tls;
