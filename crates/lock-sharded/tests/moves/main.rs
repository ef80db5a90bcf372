//! Tests of slot migrations on real clusters.

mod admin;
mod cli;
mod clusters;
mod contenders;
mod deployment;
mod guarantees;
mod map;
mod recovery;
mod replicas;
#[path = "../servers/mod.rs"]
mod servers;
