//! What lock-zk promises beside the suite, on real ZooKeepers.

mod admin;
mod batches;
mod common;
mod errors;
mod handoff;
mod losses;
mod permits;
mod servers;
#[cfg(feature = "tls")]
mod tls;
