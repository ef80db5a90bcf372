//! A correct in-memory lease server, which is the reference for how a backend must behave.

mod inbox;
mod server;
mod store;

pub use server::{MemoryServer, Subscription, Table};
pub use store::MemoryStore;
