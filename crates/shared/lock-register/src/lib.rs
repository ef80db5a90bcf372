#![doc = lock_core::__manual_links!("../../..")]
#![doc = include_str!("../README.md")]

mod admin;
mod protocol;
mod register;
mod store;

pub use crate::{
    protocol::{names::name_of, record::State},
    register::{Page, Register, Versioned},
    store::{RegisterLocker, Registered, observation::MIN_SWEEP_AGE},
};
