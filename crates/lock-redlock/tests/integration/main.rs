//! What the lock promises beside the suite, on real servers that die, freeze, forget and answer late.

mod admin;
mod common;
mod contention;
mod data_loss;
mod errors;
mod outages;
mod recovery;
mod slots;
mod waiters;
mod wire;
