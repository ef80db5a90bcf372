//! What is stored and sent. Every statement is in this module, or in `sql/setup.sql`.
//!
//! Values are sent as numbers and hex literals, so nothing needs escaping or preparing. Times are in microseconds. In
//! the `UPDATE` part of a statement, each assignment sees the results of the earlier ones.

pub(crate) mod admin;
pub(crate) mod held;
pub(crate) mod request;
pub(crate) mod row;
pub(crate) mod server;
pub(crate) mod session;
pub(crate) mod shortcut;
pub(crate) mod sql;
pub(crate) mod sweep;
