//! `lockctl` as a process among others, on real servers and on files.
#![cfg(target_os = "linux")]

mod files;
mod holders;
mod leftovers;
mod listing;
mod migration;
mod moments;
mod once;
mod permits;
mod postgres;
mod promises;
mod scene;
#[cfg(feature = "redlock")]
mod servers;
mod shared;
mod terminal;
mod usage;
