//! What a session knows about its tickets.

use std::{collections::HashMap, mem, sync::Arc};

use lock_core::{
    Error, ErrorKind, Result,
    backend::{BoxFuture, OwnerId},
};
use parking_lot::Mutex;
use zookeeper_client::Error as ZkError;

use crate::client::connection::Connection;

/// How many bytes the paths of a session's tickets may have together. Like the paths of its entries, they go into the
/// transaction that closes the session, which must not become too large.
const MAX_PATH_BYTES: usize = 1 << 18;

/// The tickets that may exist in one session.
#[derive(Default)]
pub(crate) struct SessionTickets(Mutex<Tickets>);

#[derive(Default)]
struct Tickets {
    states: HashMap<OwnerId, State>,
    bytes: usize,
}

#[derive(Default)]
pub(crate) enum State {
    /// Only listing the semaphore's nodes shows whether the ticket exists.
    #[default]
    Unknown,
    At(String),
    /// The request to delete the ticket has been sent, and this is its response.
    Deleting(BoxFuture<'static, Result<(), ZkError>>),
}

impl SessionTickets {
    /// Sends the request to delete a served ticket. The server executes it before the permit's release, so the caller
    /// doesn't have to wait for the response.
    pub(crate) fn start_delete(&self, connection: &Arc<Connection>, id: OwnerId) {
        let (Some(State::At(path)), Ok(client)) = (self.take(id), connection.client()) else { return };
        let deleted = connection.send(|| client.delete(&path, None));
        let connection = Arc::clone(connection);
        self.set(id, State::Deleting(Box::pin(async move { connection.response(deleted).await })));
    }

    /// Returns the state of a ticket, and leaves it unknown until the caller's request has a response.
    pub(crate) fn take(&self, id: OwnerId) -> Option<State> {
        self.0.lock().states.get_mut(&id).map(mem::take)
    }

    pub(crate) fn set(&self, id: OwnerId, state: State) {
        if let Some(known) = self.0.lock().states.get_mut(&id) {
            *known = state;
        }
    }

    /// Adds tickets of `len` bytes each, in the unknown state. Returns whether any of them was already there.
    pub(crate) fn insert(&self, ids: &[OwnerId], len: usize) -> Result<bool> {
        let mut tickets = self.0.lock();
        let new = ids.iter().filter(|id| !tickets.states.contains_key(id)).count();
        if tickets.bytes + new * len > MAX_PATH_BYTES {
            let message = "too many tasks of this locker are waiting for permits to fit into one ZooKeeper \
                                 session; use shorter semaphore names, or spread the tasks over several lockers";
            return Err(Error::new(ErrorKind::Unsupported, message).without_effect());
        }
        tickets.bytes += new * len;
        tickets.states.extend(ids.iter().map(|id| (*id, State::Unknown)));
        Ok(new < ids.len())
    }

    pub(crate) fn forget(&self, ids: &[OwnerId], len: usize) {
        let mut tickets = self.0.lock();
        let removed = ids.iter().filter(|id| tickets.states.remove(id).is_some()).count();
        tickets.bytes -= removed * len;
    }
}
