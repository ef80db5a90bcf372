//! The state that all connections of a proxy share: behaviours, counters and the set of open connections.

use std::{collections::HashMap, net::SocketAddr, sync::Arc, time::Instant};

use parking_lot::{Condvar, Mutex};

use super::{Behaviour, Direction, connection::Connection, intercept::Interception};
use crate::Scaled;

const RESET_TIMEOUT: Scaled = Scaled::from_secs(5);

#[derive(Debug)]
pub(super) struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) target: SocketAddr,
    pub(super) behaviours: [Behaviour; 2],
    pub(super) drop_next_reply: bool,
    pub(super) interception: Interception,
    pub(super) reject_connections: bool,
    pub(super) closing: bool,
    pub(super) open: HashMap<u64, Arc<Connection>>,
    pub(super) accepted: u64,
    pub(super) opened: u64,
    pub(super) traffic: [Traffic; 2],
    pub(super) requests: u64,
}

#[derive(Debug, Default)]
pub(super) struct Traffic {
    pub(super) bytes: u64,
    pub(super) chunks: u64,
}

/// What to do with an event from a peer: bytes, a close or a reset.
pub(super) enum Verdict {
    Forward,
    Discard,
    /// The connection is being reset.
    Stop,
}

impl Shared {
    pub(super) fn new(target: SocketAddr) -> Shared {
        let state = State {
            target,
            behaviours: Default::default(),
            drop_next_reply: false,
            interception: Interception::Off,
            reject_connections: false,
            closing: false,
            open: HashMap::new(),
            accepted: 0,
            opened: 0,
            traffic: Default::default(),
            requests: 0,
        };
        Shared { state: Mutex::new(state), changed: Condvar::new() }
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.state.lock())
    }

    pub(super) fn update<T>(&self, update: impl FnOnce(&mut State) -> T) -> T {
        let output = update(&mut self.state.lock());
        self.changed.notify_all();
        output
    }

    /// Returns whether `bytes` from a client are held back.
    pub(super) fn intercept(&self, connection: &Arc<Connection>, bytes: &[u8]) -> bool {
        self.state.lock().interception.catch(connection, bytes)
    }

    /// Blocks while an event is stalled or delayed, and then returns what to do with it.
    pub(super) fn admit(
        &self,
        direction: Direction,
        arrived_at: Instant,
        connection: &Connection,
    ) -> Verdict {
        let mut state = self.state.lock();
        loop {
            if connection.is_reset() {
                return Verdict::Stop;
            }
            if direction == Direction::ToClient && connection.is_blackholed() {
                return Verdict::Discard;
            }
            match state.behaviours[direction as usize] {
                Behaviour::Pass => return Verdict::Forward,
                Behaviour::Swallow => return Verdict::Discard,
                Behaviour::StallFrom(from) if arrived_at < from => return Verdict::Forward,
                Behaviour::Stall | Behaviour::StallFrom(_) => self.changed.wait(&mut state),
                Behaviour::Delay(delay) if arrived_at.elapsed() >= delay => return Verdict::Forward,
                Behaviour::Delay(delay) => {
                    self.changed.wait_until(&mut state, arrived_at + delay);
                }
            }
        }
    }

    /// Counts bytes that have arrived. Returns whether to drop them because of `drop_next_reply`.
    pub(super) fn count(&self, direction: Direction, bytes: usize, requests: u64) -> bool {
        let mut state = self.state.lock();
        let traffic = &mut state.traffic[direction as usize];
        traffic.bytes += bytes as u64;
        traffic.chunks += 1;
        state.requests += requests;
        direction == Direction::ToClient && std::mem::take(&mut state.drop_next_reply)
    }

    pub(super) fn reset(&self, connection: &Connection) {
        self.update(|_| connection.reset());
    }

    pub(super) fn blackhole_responses(&self) -> usize {
        let state = self.state.lock();
        state.open.values().for_each(|connection| connection.blackhole_responses());
        state.open.len()
    }

    pub(super) fn reset_all(&self) {
        let ids: Vec<u64> = self.read(|state| state.open.keys().copied().collect());
        self.update(|state| state.open.values().for_each(|connection| connection.reset()));
        let mut state = self.state.lock();
        let still_open = |state: &mut State| ids.iter().any(|id| state.open.contains_key(id));
        self.changed.wait_while_for(&mut state, still_open, RESET_TIMEOUT.get());
    }

    pub(super) fn register(&self, connection: &Arc<Connection>) -> Option<u64> {
        let mut state = self.state.lock();
        if state.closing {
            return None;
        }
        state.opened += 1;
        let id = state.opened;
        state.open.insert(id, connection.clone());
        Some(id)
    }
}
