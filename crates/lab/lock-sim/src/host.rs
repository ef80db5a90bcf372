//! The machine of a server: its clock, and whether the server runs.

use crate::{
    redis::{data::Data, server::Server},
    rng::Dice,
    trace::tell,
};

/// A server and its machine. Times are in microseconds.
#[derive(Debug)]
pub(crate) struct Host {
    number: usize,
    pub(crate) redis: Server,
    /// A copy of the data as they were some time ago, like that of a replica that was cut off.
    copy: Data,
    /// When a server of Redlock last executed a command with its vote.
    pub(crate) had_vote: Option<u64>,
    pub(crate) frozen_until: u64,
    pub(crate) down_until: u64,
    /// When the server, which replicates another now, becomes a primary again.
    replica_until: u64,
    /// What the server's clock says at the beginning, and how many millionths it is too fast.
    pub(crate) epoch: u64,
    drift: i64,
}

impl Host {
    pub(crate) fn new(number: usize, epoch: u64, logs: bool, dice: &mut Dice) -> Self {
        Self {
            number,
            redis: Server::new(dice.number(), logs),
            copy: Data::default(),
            had_vote: None,
            frozen_until: 0,
            down_until: 0,
            replica_until: 0,
            epoch: epoch + dice.between(0, 500_000),
            drift: dice.between(0, 8000) as i64 - 4000,
        }
    }

    /// Sets the server's clock by the time of the simulation.
    pub(crate) fn set_time(&mut self, now: u64) {
        let drifted = (now as i64 * self.drift) / 1_000_000;
        self.redis.data.now = self.epoch + now.saturating_add_signed(drifted);
        if self.replica_until > 0 && self.replica_until <= now {
            tell(|| format!("s{} is a primary again, with older data", self.number));
            self.replica_until = 0;
            self.redis.take_over(now as u32, std::mem::take(&mut self.copy));
        }
    }

    pub(crate) fn take_copy(&mut self) {
        self.copy = self.redis.data.clone();
    }

    pub(crate) fn restart(&mut self, run: u64, keeps_data: bool, down_until: u64) {
        // Without a log it comes back with its last snapshot.
        let data = match (keeps_data, self.redis.logs) {
            (true, true) => std::mem::take(&mut self.redis.data),
            (true, false) => std::mem::take(&mut self.copy),
            (false, _) => Data::default(),
        };
        self.redis.restart(run, data);
        (self.down_until, self.replica_until) = (down_until, 0);
    }

    /// Has the server replicate an older copy of itself until `until`, and keep these data.
    pub(crate) fn set_back(&mut self, until: u64) {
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
