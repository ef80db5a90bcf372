//! Lease objects and the responses of the API server.

pub(crate) mod lease;
pub(crate) mod response;
