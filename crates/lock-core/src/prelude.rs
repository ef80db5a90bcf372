//! The types that applications use, which every backend crate re-exports.

pub use crate::{
    AlsoLocking, AnyLocker, Backoff, BlockingLocker, BlockingOnce, Credential, CredentialProvider, Effect,
    Error, ErrorKind, Evict, FencingToken, Key, Leadership, LockGuard, Locker, LossReason, MultiGuard,
    MultiPermit, Once, OptionalExt, Options, Permit, Permits, PublishedTerm, Result, Retrying, Run, RunGuard,
    RunHistory, RunRecord, Secondary, Term, Traced, blocking, inspect, observe,
};
