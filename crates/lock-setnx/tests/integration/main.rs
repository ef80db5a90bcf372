//! What the lock promises beside the suite, on real servers that die, freeze, refuse, forget and fall silent.

mod admin;
mod batches;
mod cleanup;
#[cfg(all(feature = "cluster", feature = "sentinel", feature = "tls"))]
mod cluster;
mod common;
mod errors;
mod handoff;
mod permits;
mod queue;
mod servers;
mod shared;
mod slots;
mod wire;
