//! Models of the protocols of this workspace, for a checker that tries every order of events.
//!
//! A model is a small program that says what may happen next: a request is executed now or later or never, a clock
//! goes on, a process stops, a server forgets. The checker follows every possibility up to the stated bounds, so
//! "holds" means: in none of these states is the rule broken. What a model refutes, it refutes with a trace, which
//! is kept, and replayed by the tests. `docs/models.md` tells what each model shows.

mod catalogue;
mod check;
mod model;
pub mod traces;

mod batch;
mod handoff;
mod lease;
mod notifications;
mod once;
mod queue;
mod register;
mod slots;
mod session_ttl;
mod votes;

pub use self::{
    catalogue::Entry,
    check::{Progress, Report},
};

/// Returns all models, in the order in which the documentation tells of them.
pub fn catalogue() -> Vec<Entry> {
    let families = [
        lease::entries(),
        handoff::entries(),
        queue::entries(),
        batch::entries(),
        notifications::entries(),
        session_ttl::entries(),
        register::entries(),
        slots::entries(),
        votes::entries(),
        once::entries(),
    ];
    families.into_iter().flatten().collect()
}
