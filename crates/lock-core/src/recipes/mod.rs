//! Features that are built on `lock` and `try_lock`, and so work on every backend.

pub(crate) mod collector;
pub(crate) mod leader;
pub(crate) mod leadership;
pub(crate) mod multi;
pub(crate) mod multi_guard;
pub(crate) mod once;
pub(crate) mod outcome;
pub(crate) mod retry;
