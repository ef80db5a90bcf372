//! Types that describe who holds a lock, and what a backend supports.
//!
//! Start with [`Locker::holder`](crate::Locker::holder), [`Locker::holders`](crate::Locker::holders) or
//! [`Locker::capabilities`](crate::Locker::capabilities).

pub use crate::{
    admin::watch::HolderWatch,
    capabilities::{Capabilities, Scope, TokenOrder, Waiting},
    holder::{
        identity::Identity,
        listing::{Eviction, HolderPage, LockHolder},
    },
};
