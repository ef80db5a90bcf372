#![doc = lock_core::__manual_links!()]
#![doc = include_str!("../README.md")]

mod admin;
mod deprecated;
mod protocol;
mod register;
mod store;

#[expect(deprecated, reason = "re-exported for backward compatibility")]
pub use crate::deprecated::run_in;
pub use crate::{
    protocol::{names::name_of, record::State},
    register::{Page, Register, Versioned},
    store::{RegisterLocker, Registered},
};
