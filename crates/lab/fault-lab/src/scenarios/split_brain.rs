//! A failover after which the old primary still accepts writes.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use lock_mysql::FENCE_SQL;
use test_cluster::{Postgres, Proxy, Redis, Server};

use super::{
    Expected, FaultSpec, Mysql as OnMysql, Postgres as OnPostgres, REDIS_TERM, SETNX, SQL_PAUSE, Setnx,
};
use crate::{
    agent::{Command, WritePause},
    backend::Backend,
    event::{AcquireMode, Invariant, Response},
    lab::{Agent, AgentOptions, HANG_TIMEOUT, Lab, ServerSetup, mysql},
};

const KEY: &str = "kept";

const WITH_REPLICAS: &[Backend] = &[Setnx, OnPostgres, OnMysql];

const TWO_PRIMARIES: Expected = Expected::Limitation(
    &[Invariant::Exclusion],
    "each primary has its own holder for as long as the old primary accepts writes",
);

pub(super) const FAULTS: &[FaultSpec] = &[
    FaultSpec::custom(72, "failover while the old primary is reachable", WITH_REPLICAS, |lab| {
        fail_over(lab, true)
    })
    .server_setup(ServerSetup::Custom)
    .quick(SETNX),
    FaultSpec::custom(80, "failover with stale addresses and one replica", WITH_REPLICAS, |lab| {
        fail_over(lab, false)
    })
    .server_setup(ServerSetup::Custom)
    .allow_overlap()
    .limitations(&[(Setnx, TWO_PRIMARIES), (OnPostgres, TWO_PRIMARIES), (OnMysql, TWO_PRIMARIES)]),
];

/// Promotes a replica while its primary keeps running. Unless they `share_address`, some clients keep the old one.
fn fail_over(lab: &Lab<'_>, share_address: bool) -> Result<()> {
    match lab.backend {
        OnPostgres => {
            let old = Postgres::start()?;
            let promote = || old.standby().and_then(|new| new.promote().map(|()| new));
            if share_address {
                return address_moves(lab, &old, promote, SQL_PAUSE);
            }
            let fence =
                |token| format!("BEGIN; SELECT lock_fence('{KEY}', {token}, '{}'); COMMIT", lab.prefix);
            split(lab, &old, promote, |server, token| server.sql(&fence(token)).map(drop))
        }
        OnMysql => {
            let [old, new] = mysql::asynchronous()?;
            let promote = || {
                mysql::catch_up(&old, &new)?;
                mysql::promote(&new).map(|()| new)
            };
            if share_address {
                return address_moves(lab, &old, promote, SQL_PAUSE);
            }
            let fence =
                |token| FENCE_SQL.replacen('?', &format!("'{KEY}'"), 1).replace('?', &format!("{token}"));
            split(lab, &old, promote, |server, token| {
                server.sql(&format!("BEGIN; {}; COMMIT", fence(token))).map(drop)
            })
        }
        _ => {
            let old = Redis::start()?;
            let replica = || Redis::builder().replica_of(old.port()).start();
            if share_address {
                let new = replica()?;
                return address_moves(lab, &old, || new.promote().map(|()| new), REDIS_TERM);
            }
            split(lab, &old, || replica().and_then(|new| new.promote().map(|()| new)), |_, _| Ok(()))
        }
    }
}

/// The address that all clients share moves to a promoted replica, but their open connections stay.
fn address_moves<S: Server>(
    lab: &Lab<'_>,
    old: &S,
    promote: impl FnOnce() -> Result<S>,
    pause: Duration,
) -> Result<()> {
    let address = Proxy::start(old.address())?;
    let options = || AgentOptions::at(address.address());
    let load = lab.load_with(options)?;
    let first = lab.start_agent_with(options())?;
    first.hold(KEY)?;

    let fault =
        lab.begin_fault("a replica is promoted, the address moves, and the old primary keeps running");
    let new = promote()?;
    address.retarget(new.address());
    fault.fired(format!("the address leads to {}", new.address()));
    let second = lab.start_agent_with(options())?;
    if lab.backend == OnPostgres {
        // PostgreSQL renews an expired lease that no other client has taken, so the holder moves with its lock.
        let pending = second.start_acquire(KEY)?;
        lab.sleep(pause + lab.ttl);
        fault.end();
        lab.release_held(&first, KEY)?;
        lab.expect_served(&second, &pending, KEY, lab.recovery_timeout())?;
    } else {
        lab.expect_grant_after_pause(&second, KEY, pause)?;
        fault.end();
        lab.release_lost(&first, KEY)?;
    }
    lab.finish_with(Some(&load), options)
}

/// `promote` returns a promoted replica that has the data of `old`. `check_fence` fails if a server has a fence of its
/// own, and that rejects the token.
fn split<S: Server>(
    lab: &Lab<'_>,
    old: &S,
    promote: impl FnOnce() -> Result<S>,
    check_fence: impl Fn(&S, u64) -> Result<()>,
) -> Result<()> {
    let load = lab.load_with(|| AgentOptions::at(old.address()))?;
    let first = lab.start_agent_with(AgentOptions::at(old.address()))?;
    let first_token = acquire(&first)?;

    let fault = lab.begin_fault("a replica that has the lock is promoted, and the old primary keeps running");
    let new = promote()?;
    let second = lab.start_agent_with(AgentOptions::at(new.address()))?;
    let second_token = acquire(&second)?;
    lab.sleep(lab.ttl * 2);
    for (holder, server, token) in [(&second, &new, second_token), (&first, old, first_token)] {
        let verified = holder.call(Command::Verify { lock: KEY.to_owned() })?;
        ensure!(verified.is_ok(), "the overlap did not last for two TTLs: {verified:?}");
        check_fence(server, token)?;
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
    let pending = agent.send(Command::Acquire { lock: KEY.to_owned(), mode: AcquireMode::Wait })?;
    match pending.wait_for(SQL_PAUSE + HANG_TIMEOUT)? {
        Ok(Response::Acquired { token, .. }) => Ok(token),
        other => bail!("client {} could not acquire {KEY:?}: {other:?}", agent.number),
    }
}
