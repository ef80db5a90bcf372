#![doc = lock_core::__manual_links!()]
#![doc = include_str!("../README.md")]

mod client;
mod config;
mod error;
mod locker;
mod protocol;
mod store;

pub use lock_core::{self, prelude::*};

pub use crate::{config::Target, locker::KubeLocker, protocol::lease::Lease, store::KubeRegister};
