//! Whether the slot of a key is open: a condition of each entry, and a part of each look by a waiter.

use etcd_client::{Compare, CompareOp, GetOptions, GetResponse, KeyValue, TxnOp};
use lock_core::{
    Error, Result,
    backend::Effect,
    movable::{ExpectedSlot, Marker, NotOpen},
};

use crate::protocol::names::Prefix;

#[derive(Clone, Debug)]
pub(crate) struct OpenSlot {
    name: String,
    expected: ExpectedSlot,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Found(Option<String>);

impl OpenSlot {
    pub(crate) fn new(prefix: &Prefix, expected: ExpectedSlot) -> Self {
        Self { name: prefix.marker(expected.slot()), expected }
    }

    /// Returns the value of an entry, which tells the epoch of the entry's token.
    pub(crate) fn value(&self) -> String {
        format!("epoch:{}", self.expected.epoch())
    }

    pub(crate) fn condition(&self) -> Compare {
        Compare::value(self.name.as_str(), CompareOp::Equal, self.expected.marker().to_string())
    }

    pub(crate) fn look(&self, local: bool) -> TxnOp {
        TxnOp::get(self.name.as_str(), local.then(|| GetOptions::new().with_serializable()))
    }

    pub(crate) fn check(&self, found: Option<&GetResponse>) -> Result<(), Found> {
        let text = found.and_then(|found| found.kvs().first()).map(value);
        if text.as_ref().is_some_and(|text| *text == self.expected.marker().to_string()) {
            return Ok(());
        }
        Err(Found(text))
    }

    /// Makes the error of a waiter that found the slot not open. An entry behind another is void then, and an entry
    /// that became first may have done so too late.
    pub(crate) fn void(&self, found: &Found) -> Error {
        let slot = self.expected.slot();
        found.marker().map_or_else(|error| error, |marker| NotOpen { slot, marker }.error(Effect::Possible))
    }
}

impl Found {
    pub(crate) fn marker(&self) -> Result<Option<Marker>> {
        self.0.as_deref().map(str::parse).transpose()
    }
}

pub(crate) fn value(entry: &KeyValue) -> String {
    String::from_utf8_lossy(entry.value()).into_owned()
}
