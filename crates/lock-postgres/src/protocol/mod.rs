//! What is stored and sent: row names, queue entries and SQL statements.

pub(crate) mod lineage;
pub(crate) mod names;
pub(crate) mod placeholders;
pub(crate) mod queue_entry;
pub(crate) mod statements;
