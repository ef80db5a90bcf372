//! The open connections of a node, and what each of them may still carry.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use lock_core::backend::BootInstant;
use tokio::time::Instant;

use crate::client::{abandoned::LastAbandoned, connection::Connection};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// The thread of the background runtime, whatever the program's threads do.
    Background,
    /// The threads of the runtime in which the node was made. This lane serves requests from there, since waking
    /// another thread twice takes about as long as the server does.
    Near,
}

#[derive(Default)]
pub(crate) struct Connections {
    live: [Option<Arc<Live>>; 2],
    used: [bool; 2],
    /// Silent connections. A request that was sent over such a connection may still be executed, so its undo has to
    /// follow over the same connection.
    retired: Vec<Retired>,
    dialed: u64,
    /// When a connection was last given up, with all that it may still carry.
    given_up: LastAbandoned,
    /// When a live connection was given up; `None` again after the next connection.
    left: Option<Instant>,
}

pub(crate) struct Live {
    pub(crate) number: u64,
    pub(crate) connection: Connection,
    pub(crate) dialed_at: BootInstant,
    /// When an answer was last heard, in nanoseconds of a [`BootInstant`].
    pub(crate) heard: AtomicU64,
    /// When a caller last gave up on a request without an answer.
    pub(crate) unanswered: LastAbandoned,
}

struct Retired {
    at: BootInstant,
    connection: Connection,
}

impl Connections {
    pub(crate) fn live(&self, lane: Lane) -> Option<&Arc<Live>> {
        self.live[lane as usize].as_ref()
    }

    pub(crate) fn wanted(&self, lane: Lane) -> impl Iterator<Item = Lane> + use<> {
        let used = self.used;
        [Lane::Near, Lane::Background].into_iter().filter(move |one| *one == lane || used[*one as usize])
    }

    /// Adds a new connection. Returns when the last connection was given up, unless another was made since.
    pub(crate) fn add(&mut self, lane: Lane, connection: Connection) -> (Arc<Live>, Option<Instant>) {
        self.dialed += 1;
        let now = BootInstant::now();
        let (heard, unanswered) = (AtomicU64::new(now.as_nanos()), LastAbandoned::default());
        let live = Arc::new(Live { number: self.dialed, connection, dialed_at: now, heard, unanswered });
        self.live[lane as usize] = Some(Arc::clone(&live));
        self.used[lane as usize] = true;
        (live, self.left.take())
    }

    pub(crate) fn give_up(&mut self, number: u64) -> Option<Arc<Live>> {
        let live = self.live.iter_mut().find_map(|live| live.take_if(|live| live.number == number))?;
        self.left = Some(Instant::now());
        self.given_up.record();
        Some(live)
    }

    /// Gives up a connection that may still carry requests, but keeps it for `ttl`.
    pub(crate) fn retire(&mut self, number: u64, ttl: Duration) {
        if let Some(live) = self.give_up(number) {
            let now = BootInstant::now();
            self.forget_retired(now, ttl);
            self.retired.push(Retired { at: now, connection: live.connection.clone() });
        }
    }

    fn forget_retired(&mut self, now: BootInstant, ttl: Duration) {
        self.retired.retain(|retired| now.since(retired.at) < ttl);
    }

    /// Returns the lane for the undo of a request that was sent since `since`. This is the lane of a connection that
    /// may carry the request without an answer, and otherwise `lane`.
    pub(crate) fn lane_behind(&self, since: BootInstant, lane: Lane) -> Lane {
        let is_open = |lane: &Lane| self.live(*lane).is_some_and(|live| live.unanswered.is_since(since));
        [Lane::Near, Lane::Background].into_iter().find(is_open).unwrap_or(lane)
    }

    /// Returns all connections, except the live connection of `lane`, that may carry a request from after `since`.
    pub(crate) fn others_open_since(
        &mut self,
        since: BootInstant,
        lane: Lane,
        ttl: Duration,
    ) -> Vec<Connection> {
        self.forget_retired(BootInstant::now(), ttl);
        let retired = self.retired.iter().filter(|retired| retired.at >= since);
        let retired = retired.map(|retired| retired.connection.clone());
        retired.chain(self.other_open_since(since, lane).map(|live| live.connection.clone())).collect()
    }

    fn other_open_since(&self, since: BootInstant, lane: Lane) -> Option<&Arc<Live>> {
        let other = if lane == Lane::Near { Lane::Background } else { Lane::Near };
        self.live(other).filter(|live| live.unanswered.is_since(since))
    }

    /// Returns whether the live connection of `lane` has carried every request without an answer since `since`.
    pub(crate) fn keep_order_since(&self, since: BootInstant, lane: Lane) -> bool {
        let keeps = |live: &Arc<Live>| !live.connection.repeats_requests() && live.dialed_at <= since;
        self.live(lane).is_some_and(keeps)
            && !self.given_up.is_since(since)
            && self.other_open_since(since, lane).is_none()
    }
}
