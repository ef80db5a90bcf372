//! Tests of the guarantees that the conformance suite doesn't cover, against a real PostgreSQL server.

mod admin;
mod batches;
mod common;
mod connecting;
mod connections;
mod data_loss;
mod failover;
mod fence;
mod listeners;
mod maintenance;
mod overlaps;
mod permits;
mod pooler;
mod queue;
mod rotation;
mod scale;
mod secondary;
mod servers;
mod shared;
mod sweep;
mod table;
#[cfg(feature = "tls")]
mod tls;
