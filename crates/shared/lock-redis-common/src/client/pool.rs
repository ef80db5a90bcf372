//! The live and retired connections of a node, and which of them may still deliver an abandoned request.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use lock_core::{Credential, backend::BootInstant};
use tokio::time::Instant;

use crate::client::{abandoned::LastAbandoned, connection::Connection};

/// How many retired connections stay open. Closing an older one is no different from its breaking.
const MAX_RETIRED: usize = 4;

/// The runtime that drives a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RuntimeKind {
    /// The background runtime, which keeps running even if the application's threads are busy.
    Background,
    /// The runtime in which the node was created. Its requests use their own connection, because waking another thread
    /// twice takes about as long as the server needs to respond.
    Caller,
}

#[derive(Default)]
pub(crate) struct Connections {
    live: [Option<Arc<LiveConnection>>; 2],
    used: [bool; 2],
    /// Unresponsive connections. Their requests may still be executed, so cleanups must be sent over them too.
    retired: Vec<RetiredConnection>,
    /// The connections that were retired since the last one was opened, which is at most one for each runtime.
    unreplaced: Vec<Arc<LiveConnection>>,
    last_id: u64,
    /// When a connection was last discarded, which abandons all of its requests.
    last_discarded: LastAbandoned,
    /// When a live connection was discarded, or `None` if a new one has been opened since.
    discarded_at: Option<Instant>,
}

pub(crate) struct LiveConnection {
    pub(crate) id: u64,
    pub(crate) connection: Connection,
    /// The provider's credential with which the connection has logged in.
    pub(crate) credential: Option<Credential>,
    pub(crate) connected_at: BootInstant,
    /// When the last response arrived, in nanoseconds of a [`BootInstant`].
    pub(crate) last_response: AtomicU64,
    /// When a caller last abandoned a request before its response.
    pub(crate) last_abandoned: LastAbandoned,
    /// Whether the URL was found to lead to another server.
    pub(crate) has_moved: AtomicBool,
}

struct RetiredConnection {
    at: BootInstant,
    connection: Connection,
}

impl Connections {
    pub(crate) fn live(&self, runtime_kind: RuntimeKind) -> Option<&Arc<LiveConnection>> {
        self.live[runtime_kind as usize].as_ref()
    }

    /// Prefers the connection of the background runtime.
    pub(crate) fn any_live(&self) -> Option<Arc<LiveConnection>> {
        self.live.iter().flatten().next().cloned()
    }

    pub(crate) fn runtimes_in_use(
        &self,
        runtime_kind: RuntimeKind,
    ) -> impl Iterator<Item = RuntimeKind> + use<> {
        let used = self.used;
        [RuntimeKind::Caller, RuntimeKind::Background]
            .into_iter()
            .filter(move |kind| *kind == runtime_kind || used[*kind as usize])
    }

    /// Adds a new connection. If it is the first since one was discarded, also returns when that happened.
    ///
    /// It replaces an idle connection, unless that one has responded since the attempt to connect `started`.
    pub(crate) fn add(
        &mut self,
        runtime_kind: RuntimeKind,
        connection: Connection,
        credential: Option<Credential>,
        started: BootInstant,
    ) -> (Arc<LiveConnection>, Option<Instant>) {
        if let Some(idle) = self.live(runtime_kind).cloned() {
            if idle.last_response.load(Ordering::Relaxed) >= started.as_nanos() {
                return (idle, None);
            }
            self.discard(idle.id);
        }
        self.unreplaced.clear();
        self.last_id += 1;
        let now = BootInstant::now();
        let last_response = AtomicU64::new(now.as_nanos());
        let last_abandoned = LastAbandoned::default();
        let live = Arc::new(LiveConnection {
            id: self.last_id,
            connection,
            credential,
            connected_at: now,
            last_response,
            last_abandoned,
            has_moved: AtomicBool::new(false),
        });
        self.live[runtime_kind as usize] = Some(Arc::clone(&live));
        self.used[runtime_kind as usize] = true;
        (live, self.discarded_at.take())
    }

    pub(crate) fn discard(&mut self, id: u64) -> Option<Arc<LiveConnection>> {
        let live = self.live.iter_mut().find_map(|live| live.take_if(|live| live.id == id))?;
        self.discarded_at = Some(Instant::now());
        self.last_discarded.record();
        Some(live)
    }

    /// Stops using a connection for new requests. It stays open for `ttl`, because it may still deliver earlier ones.
    pub(crate) fn retire(&mut self, id: u64, ttl: Duration) {
        if let Some(live) = self.discard(id) {
            let now = BootInstant::now();
            self.remove_expired(now, ttl);
            if self.retired.len() == MAX_RETIRED {
                self.retired.remove(0);
            }
            self.retired.push(RetiredConnection { at: now, connection: live.connection.clone() });
            self.unreplaced.push(live);
        }
    }

    /// Retires the connections of both runtimes, unless the connection `id` has been replaced already.
    pub(crate) fn retire_all_if_live(&mut self, id: u64, ttl: Duration) {
        let ids = self.live.each_ref().map(|live| live.as_ref().map(|live| live.id));
        if ids.contains(&Some(id)) {
            ids.into_iter().flatten().for_each(|id| self.retire(id, ttl));
        }
    }

    /// Returns the retired connections that have no replacement yet.
    pub(crate) fn awaiting_replacement(&self) -> Vec<Arc<LiveConnection>> {
        self.unreplaced.clone()
    }

    pub(crate) fn remove_expired(&mut self, now: BootInstant, ttl: Duration) {
        self.retired.retain(|retired| now.since(retired.at) < ttl);
    }

    /// Returns the runtime whose connection has a request that was abandoned since `since`, so that a cleanup can
    /// follow that request. Returns `runtime_kind` if there is none.
    pub(crate) fn cleanup_runtime(&self, since: BootInstant, runtime_kind: RuntimeKind) -> RuntimeKind {
        let has_abandoned = |runtime_kind: &RuntimeKind| {
            self.live(*runtime_kind).is_some_and(|live| live.last_abandoned.is_since(since))
        };
        [RuntimeKind::Caller, RuntimeKind::Background].into_iter().find(has_abandoned).unwrap_or(runtime_kind)
    }

    /// Returns all connections that may carry a request from after `since`, except the live one of `runtime_kind`.
    pub(crate) fn others_with_abandoned(
        &mut self,
        since: BootInstant,
        runtime_kind: RuntimeKind,
        ttl: Duration,
    ) -> Vec<Connection> {
        self.remove_expired(BootInstant::now(), ttl);
        let retired = self.retired.iter().filter(|retired| retired.at >= since);
        let retired = retired.map(|retired| retired.connection.clone());
        retired
            .chain(self.other_live_with_abandoned(since, runtime_kind).map(|live| live.connection.clone()))
            .collect()
    }

    fn other_live_with_abandoned(
        &self,
        since: BootInstant,
        runtime_kind: RuntimeKind,
    ) -> Option<&Arc<LiveConnection>> {
        let other =
            if runtime_kind == RuntimeKind::Caller { RuntimeKind::Background } else { RuntimeKind::Caller };
        self.live(other).filter(|live| live.last_abandoned.is_since(since))
    }

    /// Returns whether all requests that were abandoned since `since` used the live connection of `runtime_kind`.
    pub(crate) fn keeps_order_since(&self, since: BootInstant, runtime_kind: RuntimeKind) -> bool {
        let is_ordered =
            |live: &Arc<LiveConnection>| !live.connection.retries_requests() && live.connected_at <= since;
        self.live(runtime_kind).is_some_and(is_ordered)
            && !self.last_discarded.is_since(since)
            && self.other_live_with_abandoned(since, runtime_kind).is_none()
    }
}
