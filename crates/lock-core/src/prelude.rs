//! The types that applications use, which every backend crate re-exports.

pub use crate::{
    AcquireEnd, AcquireOutcome, AlsoLocking, AnyLocker, Backoff, BlockingGuard, BlockingHolderWatch,
    BlockingLocker, BlockingMultiGuard, BlockingOnce, BlockingPermit, BlockingPermits, BlockingRunGuard,
    Capabilities, Credential, CredentialProvider, Error, ErrorKind, Evict, Eviction, FencingToken, HoldEnd,
    HoldOutcome, HolderPage, HolderWatch, Identity, Key, Leadership, LockGuard, LockHolder, Locker,
    LossReason, MultiGuard, Observed, Observer, Once, Options, Permit, Permits, Result, Retrying, Run,
    RunGuard, RunHistory, RunRecord, Scope, Secondary, Term, TokenOrder, Traced, Waiting,
};
