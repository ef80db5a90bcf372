//! Tests of the guarantees that the conformance suite doesn't cover, against a real MariaDB or MySQL server.

mod common;
mod connections;
mod failover;
mod fence;
mod galera;
mod login;
mod replication;
mod settings;
mod table;
#[cfg(feature = "tls")]
mod tls;
mod waiting;
