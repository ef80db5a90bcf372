//! The suite that every lock backend of this workspace must pass.
//!
//! Each property is a promise, stated in one line above one function of [`groups`]. A backend supplies a
//! [`Fixture`], and a test without libtest's harness that hands it to [`run`]:
//!
//! ```toml
//! [[test]]
//! name = "conformance"
//! harness = false
//! ```
//!
//! The whole of its `main` is `lock_conformance::run::<YourFixture>()`.
//!
//! Properties that a backend does not promise, according to [`Fixture::CAPABILITIES`], are shown as
//! ignored, with the reason. If `LOCK_CONFORMANCE_REPORT` names a file, a line of JSON per property is appended to
//! it. Slow properties only run with `--ignored` or `--include-ignored`.
//!
//! The suite is itself tested: [`MemoryServer`] is an honest server to run it on, [`FaultyStore`] makes any store
//! fail in the ways that networks do, and a test plants bugs, each of which one property must catch.

mod any;
mod common;
mod fixture;
mod handoff;
mod link;
mod property;
mod report;
mod run;

pub mod format;
pub mod groups;
pub mod log;
pub mod register;
mod steps;

pub mod agent;

mod faulty;
mod memory;

pub use any::AnyFixture;
pub use common::{
    HANG_TIMEOUT, Waiter, acquire_and_evict, assert_handoff, assert_held_for, assert_rejected, becomes,
    do_run, eventually, hold_many, options_with_ttl, run_concurrently, served, soon, test_subprocess, wait,
    within,
};
pub use faulty::{Fault, Faults, FaultyStore, Operation};
pub use fixture::{Data, Fixture};
pub use groups::{exclusion::take_turns, properties};
pub use memory::{MemoryServer, MemoryStore, Subscription, Table};
pub use property::Property;
pub use run::run;
