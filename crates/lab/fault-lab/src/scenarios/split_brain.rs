//! A failover after which the old primary still accepts writes.

use anyhow::{Result, bail, ensure};
use test_cluster::{Postgres, Redis, Server};

use super::{Expected, FaultSpec, Postgres as OnPostgres, SETNX, Setnx};
use crate::{
    agent::{Command, WritePause},
    event::{AcquireMode, Invariant, Response},
    lab::{Agent, AgentOptions, Lab, ServerSetup},
};

const KEY: &str = "kept";

const TWO_PRIMARIES: Expected = Expected::Limitation(
    &[Invariant::Exclusion],
    "each primary has its own holder for as long as the old primary accepts writes",
);

pub(super) const FAULTS: &[FaultSpec] =
    &[FaultSpec::custom(72, "failover while the old primary is reachable", &[Setnx, OnPostgres], failover)
        .server_setup(ServerSetup::Custom)
        .allow_overlap()
        .quick(SETNX)
        .limitations(&[(Setnx, TWO_PRIMARIES), (OnPostgres, TWO_PRIMARIES)])];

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
        let replica = Redis::builder().replica_of(self.port()).start()?;
        replica.promote()?;
        Ok(replica)
    }
}

impl Replicated for Postgres {
    fn promoted_replica(&self) -> Result<Self> {
        let standby = self.standby()?;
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
    let load = lab.load_with(|| AgentOptions::at(old.address()))?;
    let first = lab.start_agent_with(AgentOptions::at(old.address()))?;
    let first_token = acquire(&first)?;

    let fault = lab.begin_fault("a replica that has the lock is promoted, and the old primary keeps running");
    let new: S = old.promoted_replica()?;
    let second = lab.start_agent_with(AgentOptions::at(new.address()))?;
    let second_token = acquire(&second)?;
    lab.sleep(lab.ttl * 2);
    for (holder, server, token) in [(&second, &new, second_token), (&first, old, first_token)] {
        let verified = holder.call(Command::Verify { lock: KEY.to_owned() })?;
        ensure!(verified.is_ok(), "the overlap did not last for two TTLs: {verified:?}");
        server.check_fence(&lab.prefix, token)?;
    }
    ensure!(second.work(KEY, WritePause::None)?, "the new holder could not write to the store");
    lab.expect(Invariant::Fencing, !first.work(KEY, WritePause::None)?, "the store rejects the old holder");
    ensure!(first.is_held(KEY)?, "the old holder lost its lock while its primary was running");
    fault.fired("both primaries confirm their holders after two TTLs, which is six renewals");

    old.kill()?;
    lab.expect_lost(&first, KEY);
    for agent in load.agents.iter().chain([&first]) {
        agent.process.proxies[0].retarget(new.address());
    }
    fault.end();
    lab.release_lost(&first, KEY)?;
    lab.release_held(&second, KEY)?;
    lab.finish_with(Some(&load), || AgentOptions::at(new.address()))
}

/// Waits for the lock, and returns its token.
fn acquire(agent: &Agent) -> Result<u64> {
    match agent.acquire(KEY, AcquireMode::Wait)? {
        Ok(Response::Acquired { token, .. }) => Ok(token),
        other => bail!("client {} could not acquire {KEY:?}: {other:?}", agent.number),
    }
}
