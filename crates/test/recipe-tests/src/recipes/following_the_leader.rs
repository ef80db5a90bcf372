//! The recipe "Following the leader".

include!(concat!(env!("OUT_DIR"), "/following_the_leader.rs"));
