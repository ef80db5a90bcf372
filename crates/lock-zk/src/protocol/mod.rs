//! The names and data of the nodes that represent locks in ZooKeeper.

pub(crate) mod copy_names;
pub(crate) mod foreign;
pub(crate) mod names;
pub(crate) mod node_data;
pub(crate) mod permit_names;
mod sequence;
pub(crate) mod slot;
