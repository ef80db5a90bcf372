//! The traits and helpers for writing a backend.
//!
//! A locker only needs a [`Backend`], which acquires a key and returns a guard. You rarely have to implement that trait
//! yourself. If your servers store one lease per lock, implement [`LeaseStore`] and wrap it in [`Leased`]. If they have
//! sessions and queues, implement [`QueueStore`] and wrap it in [`Queued`].

pub(crate) mod batch;
pub(crate) mod claim;
pub(crate) mod format;
pub(crate) mod macros;
pub(crate) mod permit_queue;
pub(crate) mod takeover;
pub(crate) mod traits;

pub use crate::{
    admin::inspect::{InProcessKeys, Inspect, InspectAsync, Inspector},
    any::AnyBackend,
    backend::{
        batch::{Batches, Responses, Unbatched, send_eagerly},
        claim::{Claim, OwnerHex, OwnerId},
        format::{FORMAT, check_format},
        permit_queue::{PermitOffer, PermitQueue, PermitWaiter, Semaphore, Ticket, TicketState},
        traits::{Backend, WaitingBackend},
    },
    engine::validity::Validity,
    error::{Effect, no_records, no_shared_locks},
    guard::{BoxFuture, Hold, InProcessHold, Release},
    lease::{
        Leased,
        acquire::Outcome,
        store::{AcquireReply, LeaseStore, Released, Renewal},
        wait::{Acquirer, ReleaseListener, WaitingStore},
    },
    options::LeaseTiming,
    queue::{
        Queued,
        permits::{
            mirror::PermitMirror,
            record::{PermitChange, PermitRecord, PermitRecordKind},
            store::{TicketStore, TicketsAdded},
        },
        store::{Entered, Position, Predecessor, QueueStore},
    },
    util::{
        clock::BootInstant,
        priority::low_priority,
        runtime::{background_runtime, caller_runtime, for_callers_in, runtime_ended, with_background},
        single_flight::SharedAttempt,
    },
};

// For the backends of this workspace that use neither `Leased` nor `Queued`. These names may change with any version.
#[doc(hidden)]
pub use crate::util::wait_list::{Contender, First, LocalWaiters};

// Helpers that the backends of this workspace share. These names may change with any version too.
#[doc(hidden)]
pub use crate::{
    admin::{holder::EVICTION_RETENTION, tickets::add_ticket_counts},
    util::{
        cause::WithoutRepeats, expiring_map::ExpiringMap, per_runtime::PerRuntime, runtime::with_timeout,
        url_trim::is_wrapping,
    },
};

#[allow(deprecated, reason = "re-exported for backward compatibility")]
pub use crate::deprecated::{Alone, Answers, present_runtime, sent_at_once};
