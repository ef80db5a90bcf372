//! The format of what is stored and sent.

pub(crate) mod lease_id;
pub(crate) mod names;
pub(crate) mod slot;
pub(crate) mod txn;
