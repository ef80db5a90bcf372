//! What may still arrive at a server after its sender has given up.
//!
//! A request without an answer may be executed late, and the end of its claim has to come after it. Nobody lists such
//! requests. Instead, whoever may have left one notes the time in an [`LastAbandoned`], and the end of a claim asks
//! whether that was since the claim began:
//!
//! | who notes the time | what the end of a claim does if that was since |
//! |---|---|
//! | a connection, when a caller gave up on a request | goes over that connection, which keeps the order |
//! | a node, when it gave up a connection | has the server refuse late copies, as they may come another way |
//! | a server of Redlock, when a claim was sent to it | asks that server too; others know nothing of the claim |
//! | a server of Redlock, when a claim was left without an answer | goes after it over all connections |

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
