#![doc = include_str!("../README.md")]

mod admin;
mod protocol;
mod register;
mod spawn;
mod store;

pub use crate::{
    protocol::{names::name_of, record::State},
    register::{Page, Register, Versioned},
    spawn::run_in,
    store::{RegisterLocker, Registered},
};
