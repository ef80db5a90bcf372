//! Redlock's guarantees beyond the conformance suite, tested on real servers that crash, stall and lose their data.

mod admin;
mod common;
mod contention;
mod data_loss;
mod errors;
mod outages;
mod recovery;
mod secondary;
mod slots;
mod waiters;
mod wire;
