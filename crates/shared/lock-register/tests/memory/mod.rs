//! A complete backend on a map in memory. Copy it to start a backend for a store with conditional writes.

use std::{collections::BTreeMap, sync::Arc};

use lock_core::{
    Key, Options, Result,
    backend::{Leased, check_prefix},
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
};
use lock_register::{Page, Register, RegisterLocker, Registered, State, Versioned, name_of};
use parking_lot::Mutex;

/// Stands in for a server. It stores the text of each record, by prefix and name.
pub(crate) type Server = Arc<Mutex<BTreeMap<(String, String), String>>>;

/// The type that applications use.
#[derive(Clone, Debug)]
pub(crate) struct MemoryLocker(RegisterLocker<MemoryRegister>);

impl MemoryLocker {
    pub(crate) const CAPABILITIES: Capabilities =
        Capabilities::new(Scope::Servers, Waiting::Polling, TokenOrder::ServerData)
            .with_runs()
            .with_listing_and_breaking();

    pub(crate) fn connect(server: &Server, options: &Options) -> Result<Self> {
        check_prefix(options.prefix(), &[])?;
        let register = MemoryRegister { server: Arc::clone(server), prefix: options.prefix().to_owned() };
        Registered::locker(register, options).map(Self)
    }
}

lock_core::deref_to_locker!(MemoryLocker, Leased<Registered<MemoryRegister>>, new);

/// The records under one prefix.
#[derive(Debug)]
pub(crate) struct MemoryRegister {
    server: Server,
    prefix: String,
}

impl MemoryRegister {
    fn id(&self, key: &Key) -> (String, String) {
        (self.prefix.clone(), name_of(&self.prefix, key))
    }
}

impl Register for MemoryRegister {
    /// A record's version is its text, like an ETag that is a hash of the content.
    type Version = String;

    fn capabilities(&self) -> Capabilities {
        MemoryLocker::CAPABILITIES
    }

    async fn read(&self, key: &Key) -> Result<Option<Versioned<String>>> {
        self.server.lock().get(&self.id(key)).map(|text| parse(text)).transpose()
    }

    async fn write(&self, state: &State, only_if: Option<&String>) -> Result<Option<String>> {
        let id = self.id(&state.key);
        // The comparison and the write must be one atomic step on the server.
        let mut records = self.server.lock();
        if records.get(&id) != only_if {
            return Ok(None);
        }
        records.insert(id, state.to_text());
        Ok(Some(state.to_text()))
    }

    /// Returns all records on one page, so there is never a cursor.
    async fn list(&self, _: Option<&str>) -> Result<Page<String>> {
        let records = self.server.lock();
        let records = records.iter().filter(|((prefix, _), _)| *prefix == self.prefix);
        Ok((records.map(|(_, text)| parse(text)).collect::<Result<_>>()?, None))
    }
}

fn parse(text: &str) -> Result<Versioned<String>> {
    Ok((State::parse(text)?, text.to_owned()))
}
