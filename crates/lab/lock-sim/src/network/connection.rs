//! A connection, and what it carries.

use std::{collections::VecDeque, task::Waker};

use crate::rng::Dice;

#[derive(Debug)]
pub(crate) enum Packet {
    /// The client asks for a connection, or the server agrees.
    Hello,
    Data(Vec<u8>),
    /// Nothing follows.
    End,
    /// The connection is broken.
    Reset,
}

/// The direction of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Way {
    ToServer,
    ToClient,
}

/// A connection as both sides and the network between them see it. Times are in microseconds.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    pub(crate) process: usize,
    pub(crate) server: usize,
    pub(super) dice: Dice,
    /// For each way, when each packet arrives at the earliest.
    pub(super) ways: [VecDeque<(u64, Packet)>; 2],
    /// Until when a way carries nothing, for this connection alone.
    pub(super) blocked: [u64; 2],
    /// Until when all bytes vanish. The server does not know the connection any more.
    pub(super) vanish_until: u64,
    pub(super) at_server: Vec<u8>,
    pub(super) is_known_to_server: bool,
    pub(crate) at_client: VecDeque<u8>,
    pub(crate) is_open: bool,
    pub(crate) is_left: bool,
    /// Whether its process was killed.
    pub(crate) is_dead: bool,
    /// Whether an end of a claim may have been lost with it, or not sent, since a side had given it up.
    pub(crate) is_cut_short: bool,
    pub(crate) is_reset: bool,
    pub(crate) waker: Option<Waker>,
}
