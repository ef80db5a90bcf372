#![doc = lock_core::__manual_links!()]
#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod admin;
mod client;
mod config;
mod error;
mod locker;
mod permits;
mod protocol;
mod secondary;
mod store;

pub use lock_core::{self, prelude::*};
pub use tokio_postgres;

pub use crate::{
    admin::FencedTransaction, config::Target, locker::PostgresLocker, protocol::statements::setup_sql,
    secondary::secondary, store::PostgresStore,
};
