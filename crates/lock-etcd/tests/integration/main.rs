//! What the lock promises beside the suite, on real servers that die, freeze, disagree, refuse and answer late.

mod batches;
mod common;
mod errors;
mod faults;
mod permits;
mod queue;
mod servers;
mod shared;
