//! Builds the request that releases or cleans up a claim. Shared locks and permits each have their own script.
//!
//! Those two scripts are not loaded when a client connects, so a copy that goes over an unresponsive connection may
//! find its script unknown. That is safe: in that case the copy on the live connection has not run yet, so it runs
//! after any delayed acquire.

use lock_core::Key;
use lock_redis_common::{Names, Prefix, Script};

use crate::protocol::scripts::{RELEASE, RELEASE_PERMIT, RELEASE_SHARED, UNDO};

/// Selects the script that releases a claim, and owns the keys and arguments that only this script needs.
pub(crate) enum ReleaseKind {
    Exclusive,
    Shared { readers: String, probe: String },
    Permit { index: String, semaphore: [String; 3] },
}

/// A script with its keys and arguments.
pub(crate) struct Call<'a> {
    pub(crate) script: &'static Script,
    pub(crate) keys: Vec<&'a str>,
    pub(crate) arguments: Vec<&'a str>,
}

impl ReleaseKind {
    /// `permits` is the prefix of the semaphores' queues, or `None` if the store doesn't use them.
    pub(crate) fn new(key: &Key, names: &Names, is_shared: bool, permits: Option<&Prefix>) -> Self {
        if is_shared {
            return Self::Shared { readers: names.readers(), probe: names.probe() };
        }
        match (key.permit(), permits) {
            (Some((name, index)), Some(prefix)) => {
                Self::Permit { index: index.to_string(), semaphore: prefix.semaphore(name) }
            }
            _ => Self::Exclusive,
        }
    }

    /// Returns the request for the claim `owner`. `queue_suffix` follows the owner ID in the queue, and delayed
    /// requests are rejected for `reject_for` milliseconds. Each is empty if it isn't needed.
    pub(crate) fn call<'a>(
        &'a self,
        names: &'a Names,
        owner: &'a str,
        queue_suffix: &'a str,
        reject_for: &'a str,
    ) -> Call<'a> {
        let (lock, queue, fence) = (names.lock(), names.queue(), names.fence());
        match self {
            Self::Exclusive if reject_for.is_empty() => Call {
                script: &RELEASE,
                keys: vec![lock, queue],
                arguments: if queue_suffix.is_empty() { vec![owner] } else { vec![owner, queue_suffix] },
            },
            Self::Exclusive => Call {
                script: &UNDO,
                keys: vec![lock, queue, fence],
                arguments: vec![owner, reject_for, queue_suffix],
            },
            Self::Shared { readers, probe } => Call {
                script: &RELEASE_SHARED,
                keys: vec![lock, queue, fence, readers, probe],
                arguments: vec![owner, queue_suffix, reject_for],
            },
            Self::Permit { index, semaphore } => Call {
                script: &RELEASE_PERMIT,
                keys: vec![lock, queue, fence],
                arguments: vec![
                    owner,
                    queue_suffix,
                    reject_for,
                    index,
                    &semaphore[0],
                    &semaphore[1],
                    &semaphore[2],
                ],
            },
        }
    }
}
