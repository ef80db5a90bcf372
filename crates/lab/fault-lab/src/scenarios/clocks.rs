//! Clocks that jump or drift.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use test_cluster::{Behaviour, Direction, Mysql, Postgres, eventually};

use super::{ALL, Expected, FaultSpec, Mysql as OnMysql, Postgres as OnPostgres, REDIS, Redlock, Setnx};
use crate::{
    clock_shim::ClockShim,
    event::Invariant,
    lab::{Agent, AgentOptions, BOTH, HANG_TIMEOUT, LOCK, Lab, Load, ServerSetup, redis_name},
};

const REDIS_SQL: &[super::Backend] = &[Setnx, Redlock, OnPostgres, OnMysql];

const CLOCK_JUMP: Expected = Expected::Limitation(
    &[Invariant::Exclusion],
    "the server expires leases by its wall clock, which jumped past their expiry; fenced writes never overlap",
);

pub(super) const FAULTS: &[FaultSpec] = &[
    FaultSpec::new(18, "server clocks jump a minute ahead", REDIS_SQL, server_clocks_jump_forward)
        .server_setup(ServerSetup::FakeClocks)
        .allow_overlap()
        .quick(&[Setnx])
        .limitations(&[(Setnx, CLOCK_JUMP), (OnPostgres, CLOCK_JUMP), (OnMysql, CLOCK_JUMP)]),
    FaultSpec::new(19, "server clocks jump three minutes back", REDIS_SQL, server_clocks_jump_backward)
        .server_setup(ServerSetup::FakeClocks),
    FaultSpec::custom(20, "client's wall clock jumps an hour", ALL, client_clock_jumps)
        .quick(&[super::Local, Redlock]),
    // A lock that ignores drift only overlaps for 1 % of its TTL, and another client must acquire it within that time.
    FaultSpec::new(54, "server clocks run 1 % fast", REDIS, server_clocks_run_fast)
        .long_ttl()
        .server_setup(ServerSetup::FakeClocks)
        .allow_overlap(),
];

/// Offsets the clocks of `count` servers by `minutes`, and returns the evidence.
fn step_clocks(lab: &Lab<'_>, count: usize, minutes: i64) -> Result<String> {
    // The SQL backends only compare the clock with expiry times, so moving those the other way has the same effect.
    if let Some(server) = lab.servers.downcast::<Postgres>() {
        let update =
            format!("UPDATE lock_lease SET until = until - interval '{minutes} min' WHERE name <> ''");
        return server.sql(&update).map(|_| format!("all leases expire {minutes} min earlier"));
    }
    if let Some(server) = lab.servers.downcast::<Mysql>() {
        let update =
            format!("UPDATE lock_lease SET expires = expires - {minutes} * 60000000 WHERE expires > 0");
        return server.sql(&update).map(|_| format!("all leases expire {minutes} min earlier"));
    }
    for shim in &lab.servers.shims[..count] {
        shim.set(Duration::from_secs(60 * minutes.unsigned_abs()), minutes < 0, 1.0)?;
    }
    Ok(format!("the first server's time is {:?}", lab.servers.redis(0).command(&["TIME"])?))
}

/// The clock of the only server, or the clocks of the largest minority, jump forward while a lock is held.
fn server_clocks_jump_forward(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let holder = lab.start_agent()?;
    let contender = lab.start_agent()?;
    let count = lab.servers.majority().saturating_sub(1).max(1);
    hold_with_all_votes(lab, &holder)?;
    let fault = lab.begin_fault(format!("{count} server clocks jump a minute ahead"));
    fault.fired(step_clocks(lab, count, 1)?);
    contender.try_and_release(LOCK)?;
    fault.end();
    if lab.backend == Redlock {
        lab.sleep(lab.ttl);
        return lab.release_held(&holder, LOCK);
    }
    lab.expect_lost(&holder, LOCK);
    holder.release(LOCK)?.ok();
    Ok(())
}

/// Acquires the lock with the votes of all servers. Under contention, an acquire may only get a bare majority.
fn hold_with_all_votes(lab: &Lab<'_>, holder: &Agent) -> Result<()> {
    if lab.backend != Redlock {
        return holder.hold(LOCK);
    }
    let name = redis_name(&lab.prefix, LOCK, lab.servers.count())?;
    let vote = |server| {
        let held = lab.servers.redis(server).command(&["GET", &name])?.text();
        anyhow::Ok(held.trim_end_matches('+').to_owned())
    };
    eventually("a lock with the votes of all servers", HANG_TIMEOUT, || {
        holder.hold(LOCK)?;
        let votes = (0..lab.servers.count()).map(vote).collect::<Result<Vec<_>>>()?;
        if votes.iter().all(|vote| *vote == votes[0]) {
            return Ok(());
        }
        holder.release(LOCK)?.ok();
        bail!("the votes are {votes:?}")
    })
}

/// On Redis and MySQL, a clock that jumps backward prolongs a dead holder's lock until the clock is corrected. It
/// affects no other lock, because a release doesn't depend on the clock.
fn server_clocks_jump_backward(lab: &Lab<'_>, _: &Load) -> Result<()> {
    for is_dead in [true, false] {
        let holder = lab.start_agent()?;
        holder.hold(LOCK)?;
        if is_dead {
            holder.kill()?;
        }
        let fault = lab.begin_fault("a majority of server clocks jumps three minutes back");
        fault.fired(step_clocks(lab, lab.servers.majority(), -3)?);
        if is_dead {
            // On MySQL, each step adds to the previous one.
            step_clocks(lab, lab.servers.majority(), if lab.backend == OnMysql { 3 } else { 0 })?;
        }
        fault.end();
        if !is_dead {
            let released = holder.release(LOCK)?;
            let text = format!("a release works under a wrong clock: {released:?}");
            lab.expect(Invariant::Progress, released.is_ok(), text);
        }
        lab.wait_for_cycles("lock cycles after the jump", 3)?;
    }
    Ok(())
}

/// The holder's wall clock jumps forward and backward. This must have no effect, because clients don't use it to
/// measure leases.
fn client_clock_jumps(lab: &Lab<'_>) -> Result<()> {
    let shim = ClockShim::new()?;
    let environment = shim.environment().to_vec();
    // The victim is started first, because all clients of the in-process backend share the first agent's process.
    let victim = lab.start_agent_with(AgentOptions { environment, ..AgentOptions::default() })?;
    let load = lab.load()?;
    for backwards in [false, true] {
        victim.hold(LOCK)?;
        let fault = lab.begin_fault(format!("the holder's wall clock jumps an hour, backwards: {backwards}"));
        shim.set(Duration::from_secs(3600), backwards, 1.0)?;
        let variables = std::fs::read_to_string(format!("/proc/{}/environ", victim.process.pid()))?;
        ensure!(variables.contains("LD_PRELOAD="), "the process did not load the clock shim");
        fault.fired("the process runs with LD_PRELOAD");
        lab.sleep(lab.ttl * 3 / 2);
        fault.end();
        lab.expect(Invariant::Loss, victim.is_held(LOCK)?, "renewals work with a wrong wall clock");
        lab.release_held(&victim, LOCK)?;
    }
    lab.finish(&load)
}

/// The server clocks run fast by the maximum allowed drift, and a holder cannot renew. Its deadline must pass before
/// its lease expires on the servers.
fn server_clocks_run_fast(lab: &Lab<'_>, _: &Load) -> Result<()> {
    for shim in &lab.servers.shims {
        shim.set(Duration::ZERO, false, 1.01)?;
    }
    for _ in 0..2 {
        let victim = lab.start_agent()?;
        victim.hold(LOCK)?;
        let fault = lab.begin_fault("server clocks run 1 % fast, and a holder cannot renew");
        victim.set_network(&[Direction::ToServer], Behaviour::Stall);
        lab.wait_for_cycles("lock cycles of the other clients", 3)?;
        fault.fired("the holder's requests are held back, and the other clients continued");
        victim.set_network(&BOTH, Behaviour::Pass);
        fault.end();
        victim.release(LOCK)?.ok();
    }
    Ok(())
}
