#![doc = include_str!("../README.md")]

mod admin;
mod protocol;
mod register;
mod spawn;
mod store;

pub use protocol::names::name_of;
pub use protocol::record::State;
pub use register::{Page, Register, Versioned};
pub use spawn::run_in;
pub use store::{RegisterLocker, Registered};
