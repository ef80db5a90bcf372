//! What this lock promises beyond the suite, on a real PostgreSQL.

mod admin;
mod common;
mod connecting;
mod connections;
mod fence;
mod losses;
mod overlaps;
mod permits;
mod queue;
mod servers;
mod shared;
mod sweep;
mod table;
#[cfg(feature = "tls")]
mod tls;
