//! The rules for locking a majority of independent servers. `lock-redlock` and the secondary lock share them.

mod connect;
mod no_quorum;
mod request;
mod votes;

pub use self::{
    connect::{RunIds, check_distinct, connect_majority},
    no_quorum::no_quorum,
    request::{grace_period, retry_release, server_timeout},
    votes::{Votes, majority},
};
