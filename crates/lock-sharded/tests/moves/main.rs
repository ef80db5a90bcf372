//! Tests of slot migrations on real clusters.

mod admin;
mod guarantees;
mod history;
mod losses;
mod program;
mod replicas;
#[path = "../servers/mod.rs"]
mod servers;
mod space;
mod spaces;
