#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod address;
#[allow(dead_code, reason = "each backend feature uses only a part of this module")]
mod credentials;
mod schemes;
mod text;

pub use lock_core::{self, prelude::*};

pub use crate::{
    address::{Address, server_examples},
    text::text_of,
};
