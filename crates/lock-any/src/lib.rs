#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod address;
#[allow(dead_code, reason = "each kind of server needs a part of it")]
mod credentials;
mod schemes;
mod text;

pub use lock_core::{self, prelude::*};

pub use crate::{
    address::{Address, server_examples},
    text::text_of,
};
