//! Checks that a key's shard slot is open, both before an entry is created and when it reaches the front of its queue.

use lock_core::{
    Error, ErrorKind, Result,
    movable::{ExpectedSlot, Marker, Slot},
};
use zookeeper_client::{Client, Error as ZkError};

use crate::protocol::names::Prefix;

/// Separates the fields of a marker in the name of a node. Its usual text form uses spaces.
pub(crate) const FIELD_SEPARATOR: &str = ":";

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

    /// Checks whether the slot is still open. The request is sent by this call, not by the returned future.
    pub(crate) fn check_open<'a>(
        &self,
        client: &'a Client,
    ) -> impl Future<Output = Result<bool, ZkError>> + Send + use<'a> {
        let request = client.check_stat(&self.marker);
        async move { Ok(request.await?.is_some()) }
    }
}

impl Prefix {
    /// Returns the node that describes the process of a sharded session: `<prefix>/.name:<session>`.
    pub(crate) fn session_name(&self, session: i64) -> String {
        format!("{}/.name:{session:x}", self.path())
    }

    /// Returns the node that exists as long as `slot` has this marker: `<prefix>/.markers/<slot>:<field>:<field>…`.
    pub(crate) fn marker(&self, slot: Slot, marker: &Marker) -> String {
        let fields = marker.to_string().replace(' ', FIELD_SEPARATOR);
        format!("{}/{:02x}{FIELD_SEPARATOR}{fields}", self.markers(), slot.index())
    }
}

/// Returns the error for a node that this crate didn't create.
pub(crate) fn foreign_node_error(what: &str) -> Error {
    let message =
        format!("{what:?} is not a lock node; check whether another application uses the same prefix");
    Error::new(ErrorKind::UnsafeConfig, message)
}
