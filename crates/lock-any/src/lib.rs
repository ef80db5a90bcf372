#![doc = lock_core::__manual_links!()]
#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod address;
#[allow(dead_code, reason = "only some backends insert a password into a URL")]
mod credentials;
mod parse;
mod protocol;
mod schemes;
mod secondary;

pub use lock_core::{self, prelude::*};

pub use crate::{
    address::Address,
    credentials::{Credentials, split_credentials},
    schemes::server_examples,
    secondary::SecondaryAddress,
};
