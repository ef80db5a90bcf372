//! Deprecated names, kept for backward compatibility.

#[expect(deprecated, reason = "re-exported for backward compatibility")]
pub use lock_core::LeaseOptions;

/// The earlier name of [`EtcdStore`](crate::EtcdStore).
#[doc(hidden)]
#[deprecated(note = "use `EtcdStore`")]
pub type Etcd = crate::EtcdStore;

/// The earlier name of [`QueueEntry`](crate::QueueEntry).
#[doc(hidden)]
#[deprecated(note = "use `QueueEntry`")]
pub type Place = crate::QueueEntry;
