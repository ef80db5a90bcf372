//! Deprecated names, kept for backward compatibility.

#[expect(deprecated, reason = "re-exported for backward compatibility")]
pub use lock_core::LeaseOptions;

/// The earlier name of [`ZkStore`](crate::ZkStore).
#[doc(hidden)]
#[deprecated(note = "use `ZkStore`")]
pub type Zk = crate::ZkStore;

/// The earlier name of [`TextNode`](crate::TextNode).
#[doc(hidden)]
#[deprecated(note = "use `TextNode`")]
pub type Node = crate::TextNode;

#[cfg(feature = "tls")]
impl crate::Tls {
    #[doc(hidden)]
    #[deprecated(note = "use `from_ca`")]
    pub fn trusting(authority: &str) -> lock_core::Result<Self> {
        Self::from_ca(authority)
    }
}
