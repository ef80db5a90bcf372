//! What the lock promises beside the suite, on real servers that die, freeze, forget and answer late.

mod crowds;
mod memory;
mod operators;
mod outages;
mod recovery;
mod refusals;
mod set;
mod slots;
mod waiters;
mod wire;
