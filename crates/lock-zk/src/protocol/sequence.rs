//! The limits of the sequence numbers that servers assign.

/// The number of digits that the server appends to the name of a sequential node.
pub(super) const SEQUENCE_LEN: usize = 10;

/// The sequence number at which servers stop counting. Every further node gets this number or a negative one, so such
/// nodes can't be ordered. A queue only gets this far if it has never been empty since it was created.
pub(super) const MAX_SEQUENCE: i32 = i32::MAX;
