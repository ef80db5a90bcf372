//! A server's machine: its clock, and whether the server is running.

use crate::{
    redis::{data::Data, server::Server},
    rng::Rng,
    trace::log,
};

/// A server and its machine. Times are in microseconds.
#[derive(Debug)]
pub(crate) struct Host {
    number: usize,
    pub(crate) redis: Server,
    /// An older copy of the data, such as a partitioned replica would have.
    snapshot: Data,
    /// When this Redlock server last executed a command while it was able to vote.
    pub(crate) last_able_to_vote: Option<u64>,
    pub(crate) frozen_until: u64,
    pub(crate) down_until: u64,
    /// When the server stops being a replica and becomes a primary again.
    replica_until: u64,
    /// The initial time of the server's clock. `drift` is its rate error, in parts per million.
    pub(crate) epoch: u64,
    drift: i64,
}

impl Host {
    pub(crate) fn new(number: usize, epoch: u64, has_aof: bool, rng: &mut Rng) -> Self {
        Self {
            number,
            redis: Server::new(rng.next_u64(), has_aof),
            snapshot: Data::default(),
            last_able_to_vote: None,
            frozen_until: 0,
            down_until: 0,
            replica_until: 0,
            epoch: epoch + rng.between(0, 500_000),
            drift: rng.between(0, 8000) as i64 - 4000,
        }
    }

    /// Updates the server's clock from the simulation's time.
    pub(crate) fn set_time(&mut self, now: u64) {
        let drifted = (now as i64 * self.drift) / 1_000_000;
        self.redis.data.now = self.epoch + now.saturating_add_signed(drifted);
        if self.replica_until > 0 && self.replica_until <= now {
            log(|| format!("s{} is a primary again, with older data", self.number));
            self.replica_until = 0;
            self.redis.promote(now as u32, std::mem::take(&mut self.snapshot));
        }
    }

    pub(crate) fn take_snapshot(&mut self) {
        self.snapshot = self.redis.data.clone();
    }

    pub(crate) fn restart(&mut self, run: u64, keeps_data: bool, down_until: u64) {
        // Without an append-only file, the server restores its last snapshot.
        let data = match (keeps_data, self.redis.has_aof) {
            (true, true) => std::mem::take(&mut self.redis.data),
            (true, false) => std::mem::take(&mut self.snapshot),
            (false, _) => Data::default(),
        };
        self.redis.restart(run, data);
        (self.down_until, self.replica_until) = (down_until, 0);
    }

    /// Makes the server a replica until `until`. It then becomes a primary with the data of its older snapshot.
    pub(crate) fn roll_back(&mut self, until: u64) {
        self.redis.is_replica = true;
        self.replica_until = until;
    }

    pub(crate) fn heal(&mut self, now: u64) {
        self.redis.is_full = false;
        for until in [&mut self.frozen_until, &mut self.down_until, &mut self.replica_until] {
            *until = (*until).min(now);
        }
    }
}
