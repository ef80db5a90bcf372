#![doc = lock_core::__manual_links!()]
#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod admin;
mod client;
mod config;
mod error;
mod locker;
mod protocol;
mod store;

pub use lock_core::{self, prelude::*};
pub use mysql_async;

pub use crate::{
    config::Target,
    locker::MysqlLocker,
    protocol::sql::{FENCE_SQL, SETUP_SQL},
    store::MysqlStore,
};
