//! Tracks whether a server may still receive a request that its sender has abandoned.
//!
//! A request without a response may be executed late, and the cleanup of its claim must run after it. There is no list
//! of such requests. Instead, a [`LastAbandoned`] records when the last one was abandoned, and a cleanup checks whether
//! that happened after its claim started:
//!
//! | Recorded for | When | What the cleanup then does |
//! |---|---|---|
//! | a connection | a caller abandons a request | It uses that connection, which preserves the order. |
//! | a node | a connection is discarded | It makes the server reject delayed requests, since it may overtake them. |
//! | a Redlock server | a claim is sent to it | It is sent to that server too. The others don't know the claim. |
//! | a Redlock server | a claim gets no response | It follows the claim over all connections. |

use std::sync::atomic::{AtomicU64, Ordering};

use lock_core::backend::BootInstant;

/// The last time that a request was abandoned but may still arrive, in nanoseconds of a [`BootInstant`], or 0 if that
/// never happened.
#[derive(Debug, Default)]
pub struct LastAbandoned(AtomicU64);

impl LastAbandoned {
    /// Records that an abandoned request may arrive from now on.
    pub fn record(&self) {
        self.0.fetch_max(BootInstant::now().as_nanos(), Ordering::Relaxed);
    }

    /// Returns whether a request that was sent since `since` may still arrive.
    #[must_use]
    pub fn is_since(&self, since: BootInstant) -> bool {
        self.0.load(Ordering::Relaxed) >= since.as_nanos()
    }
}
