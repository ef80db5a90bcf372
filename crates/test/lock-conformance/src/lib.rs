//! The suite that every lock backend of this workspace must pass.
//!
//! Each property tests one guarantee. It is a function in [`groups`], whose doc comment states the guarantee. A backend
//! implements [`Fixture`], and passes it to [`run`] in a test that doesn't use libtest's harness:
//!
//! ```toml
//! [[test]]
//! name = "conformance"
//! harness = false
//! ```
//!
//! The test's `main` only calls `lock_conformance::run::<YourFixture>()`.
//!
//! Properties that don't apply to a backend, according to [`Fixture::CAPABILITIES`], are shown as ignored, with the
//! reason. If `LOCK_CONFORMANCE_REPORT` is set to a path, a line of JSON per property is appended to that file. Slow
//! properties only run with `--ignored` or `--include-ignored`.
//!
//! The suite is itself tested. [`MemoryServer`] is a correct server to run it on, [`FaultyStore`] simulates network
//! faults, and the `planted-locks` crate injects bugs, each of which one property must catch.

pub mod agent;
mod any;
mod common;
mod faulty;
mod fixture;
mod form;
pub mod format;
pub mod groups;
mod handoff;
mod link;
pub mod log;
mod memory;
mod pacing;
mod property;
pub mod register;
mod report;
mod rotation;
mod run;
mod steps;

pub use any::AnyFixture;
pub use common::{
    HANG_TIMEOUT, Waiter, acquire_and_evict, assert_handoff, assert_held_for, assert_paused, assert_rejected,
    becomes, do_run, eventually, hold_many, options_with_ttl, run_concurrently, served, soon,
    test_subprocess, wait, within,
};
pub use faulty::{Fault, Faults, FaultyStore, Operation};
pub use fixture::{Data, Fixture};
pub use groups::{exclusion::take_turns, properties};
pub use memory::{MemoryServer, MemoryStore, Subscription, Table};
pub use property::Property;
pub use rotation::{DeniedRequest, assert_survives_rotations};
pub use run::{GROUP_ALIASES, resolve_aliases, run};
