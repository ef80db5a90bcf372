//! An in-memory Redis that runs the locks' real Lua scripts.

pub(crate) mod client;
pub(crate) mod data;
pub(crate) mod reply;
pub(crate) mod scripts;
pub(crate) mod server;

#[cfg(test)]
mod tests;
