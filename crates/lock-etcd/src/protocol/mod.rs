//! The key names, lease IDs and transactions that represent locks in etcd.

pub(crate) mod lease_id;
pub(crate) mod names;
pub(crate) mod slot;
pub(crate) mod txn;
