//! Checks whether the slot of a key is open: before an entry is made, and again once the queue shows the entry as the
//! first.

use lock_core::{
    Error, ErrorKind, Result,
    movable::{ExpectedSlot, Marker, Slot},
};
use zookeeper_client::{Client, Error as ZkError};

use crate::protocol::names::Prefix;

/// Separates the words of a marker in the name of a node. Elsewhere spaces separate them.
pub(crate) const BETWEEN_WORDS: &str = ":";

/// The slot that an entry depends on, and the epoch in which the slot was seen open.
#[derive(Debug)]
pub(crate) struct OpenSlot {
    expected: ExpectedSlot,
    /// The node that exists as long as the slot is open in this epoch.
    marker: String,
}

impl OpenSlot {
    pub(crate) fn new(prefix: &Prefix, expected: ExpectedSlot) -> Self {
        Self { expected, marker: prefix.marker(expected.slot(), &expected.marker()) }
    }

    pub(crate) fn slot(&self) -> Slot {
        self.expected.slot()
    }

    pub(crate) fn data(&self) -> Vec<u8> {
        format!("epoch:{}", self.expected.epoch()).into_bytes()
    }

    /// Asks whether the slot is still open. The call itself sends the request.
    pub(crate) fn look<'a>(
        &self,
        client: &'a Client,
    ) -> impl Future<Output = Result<bool, ZkError>> + Send + use<'a> {
        let looked = client.check_stat(&self.marker);
        async move { Ok(looked.await?.is_some()) }
    }
}

impl Prefix {
    /// Returns the node that exists as long as `slot` has this marker: `<prefix>/.markers/<slot>:<word>:<word>…`.
    pub(crate) fn marker(&self, slot: Slot, marker: &Marker) -> String {
        let words = marker.to_string().replace(' ', BETWEEN_WORDS);
        format!("{}/{:02x}{BETWEEN_WORDS}{words}", self.markers(), slot.index())
    }
}

/// Returns the error for a node that is not ours.
pub(crate) fn foreign(what: &str) -> Error {
    let message =
        format!("{what:?} is not a lock node; check whether another application uses the same prefix");
    Error::new(ErrorKind::UnsafeConfig, message)
}
