//! The markers of slots, as a server tells them: the names of nodes.

use lock_core::{
    Error, Result,
    backend::Effect,
    movable::{Marker, NotOpen, Slot},
};
use zookeeper_client::{Client, Error as ZkError};

use crate::{
    client::connection::Connection,
    protocol::slot::{BETWEEN_WORDS, foreign},
    store::ZkStore,
};

impl ZkStore {
    pub(crate) async fn read_markers(&self, connection: &Connection) -> Result<Vec<(Slot, Marker)>> {
        let client = connection.client().map_err(|error| self.failed(error))?;
        let names = self.list(connection, &client, &self.prefix.markers()).await?;
        let read = |name: &String| {
            let (slot, words) = name.split_once(BETWEEN_WORDS)?;
            let slot = usize::from_str_radix(slot, 16).ok().and_then(Slot::new)?;
            Some(words.replace(BETWEEN_WORDS, " ").parse().map(|marker| (slot, marker)))
        };
        names.iter().map(|name| read(name).unwrap_or_else(|| Err(foreign(name)))).collect()
    }

    pub(crate) async fn read_marker(&self, connection: &Connection, slot: Slot) -> Result<Option<Marker>> {
        let markers = self.read_markers(connection).await?;
        markers.iter().for_each(|(of, marker)| self.epochs.record(*of, Some(marker)));
        Ok(markers.into_iter().find(|(of, _)| *of == slot).map(|(_, marker)| marker))
    }

    /// Returns the error for a claim whose slot is not open.
    pub(crate) async fn not_open(&self, connection: &Connection, slot: Slot, effect: Effect) -> Error {
        match self.read_marker(connection, slot).await {
            Ok(marker) => NotOpen { slot, marker }.error(effect),
            Err(error) if effect == Effect::None => error.without_effect(),
            Err(error) => error,
        }
    }

    /// Returns the names of the nodes below `path`; none if there is no node at `path`.
    pub(crate) async fn list(
        &self,
        connection: &Connection,
        client: &Client,
        path: &str,
    ) -> Result<Vec<String>> {
        match connection.answer(client.list_children(path)).await {
            Err(ZkError::NoNode) => Ok(Vec::new()),
            names => names.map_err(|error| self.failed(error)),
        }
    }
}
