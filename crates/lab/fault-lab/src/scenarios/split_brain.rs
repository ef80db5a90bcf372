//! A failover after which the old primary still accepts writes.

use anyhow::{Result, bail, ensure};
use test_cluster::{Postgres, Redis, Server};

use super::{Expected, Postgres as OnPostgres, R, Row, Setnx};
use crate::{
    agent::{Command, Gap},
    event::{Answer, How, Invariant},
    lab::{Agent, Boot, Lab, Load, Special},
};

const KEY: &str = "kept";

const TWO_PRIMARIES: Expected = Expected::Limit(
    &[Invariant::Belief],
    "each primary has its own holder for as long as the old primary accepts writes",
);

pub(super) const ROWS: &[Row] =
    &[Row::alone(72, "failover while the old primary is reachable", &[Setnx, OnPostgres], failover)
        .boot(Boot::Own)
        .overlapping()
        .quick(R)
        .limits(&[(Setnx, TWO_PRIMARIES), (OnPostgres, TWO_PRIMARIES)])];

trait Replicated: Server + Sized {
    /// Starts a replica, waits until it has this server's data, and promotes it.
    fn promoted_replica(&self) -> Result<Self>;

    /// Fails if the server has a fence of its own, and that rejects `token`.
    fn check_fence(&self, _prefix: &str, _token: u64) -> Result<()> {
        Ok(())
    }
}

impl Replicated for Redis {
    fn promoted_replica(&self) -> Result<Self> {
        let replica: Redis = Redis::builder().replica_of(self.port()).start()?;
        replica.command(&["REPLICAOF", "NO", "ONE"])?;
        Ok(replica)
    }
}

impl Replicated for Postgres {
    fn promoted_replica(&self) -> Result<Self> {
        let standby: Postgres = self.standby()?;
        standby.promote()?;
        Ok(standby)
    }

    fn check_fence(&self, prefix: &str, token: u64) -> Result<()> {
        self.sql(&format!("SELECT lock_fence('{KEY}', {token}, '{prefix}')")).map(drop)
    }
}

fn failover(lab: &Lab<'_>) -> Result<()> {
    if lab.backend == OnPostgres { split(lab, &Postgres::start()?) } else { split(lab, &Redis::start()?) }
}

fn split<S: Replicated>(lab: &Lab<'_>, old: &S) -> Result<()> {
    let load: Load = lab.load_with(|| Special::at(old.address()))?;
    let first: Agent = lab.special_agent(Special::at(old.address()))?;
    let first_token: u64 = acquire(&first)?;

    let fault = lab.fault("a replica that has the lock is promoted, and the old primary keeps running");
    let new: S = old.promoted_replica()?;
    let second: Agent = lab.special_agent(Special::at(new.address()))?;
    let second_token: u64 = acquire(&second)?;
    lab.let_pass(lab.ttl * 2);
    for (holder, server, token) in [(&second, &new, second_token), (&first, old, first_token)] {
        let verified = holder.ask(Command::Verify { lock: KEY.to_owned() })?;
        ensure!(verified.is_ok(), "the overlap did not last for two TTLs: {verified:?}");
        server.check_fence(&lab.prefix, token)?;
    }
    ensure!(second.work(KEY, Gap::None)?, "the new holder could not write to the store");
    lab.expect(Invariant::Fencing, !first.work(KEY, Gap::None)?, "the store rejects the old holder");
    ensure!(first.is_held(KEY)?, "the old holder lost its lock while its primary was running");
    fault.fired("both primaries confirm their holders after two TTLs, which is six renewals");

    old.kill()?;
    lab.expect_lost(&first, KEY);
    for agent in load.agents.iter().chain([&first]) {
        agent.process.proxies[0].retarget(new.address());
    }
    fault.end();
    lab.release_lost(&first, KEY)?;
    lab.release_kept(&second, KEY)?;
    lab.finish_with(Some(&load), || Special::at(new.address()))
}

/// Waits for the lock, and returns its token.
fn acquire(agent: &Agent) -> Result<u64> {
    match agent.acquire(KEY, How::Wait)? {
        Ok(Answer::Acquired { token, .. }) => Ok(token),
        other => bail!("client {} could not acquire {KEY:?}: {other:?}", agent.number),
    }
}
