//! Clocks that jump, or run at another rate.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use test_cluster::{Behaviour, Direction, Postgres, eventually};

use super::{ALL, Expected, Postgres as OnPostgres, RQ, Redlock, Row, Setnx};
use crate::{
    event::{How, Invariant},
    lab::{Agent, BOTH, Boot, LOCK, Lab, Load, PATIENCE, Special, redis_name},
    shim::Shim,
};

const RQP: &[super::Backend] = &[Setnx, Redlock, OnPostgres];

const JUMPED: Expected = Expected::Limit(
    &[Invariant::Belief],
    "the server counts leases by its wall clock, which jumped over their end; fenced writes never overlap",
);

pub(super) const ROWS: &[Row] = &[
    Row::new(18, "server clocks jump a minute ahead", RQP, ahead)
        .boot(Boot::Shimmed)
        .overlapping()
        .quick(&[Setnx])
        .limits(&[(Setnx, JUMPED), (OnPostgres, JUMPED)]),
    Row::new(19, "server clocks jump three minutes back", RQP, back).boot(Boot::Shimmed),
    Row::alone(20, "client's wall clock jumps an hour", ALL, client).quick(&[super::Local, Redlock]),
    Row::new(54, "server clocks run 1 % fast", RQ, fast).boot(Boot::Shimmed).overlapping(),
];

/// Sets the clocks of `count` servers off by so many minutes, and returns what shows it.
fn jump(lab: &Lab<'_>, count: usize, minutes: i64) -> Result<String> {
    if let Some(server) = lab.servers.of::<Postgres>() {
        // The locks compare the clock with the ends of leases alone, so these are moved the other way.
        let moved =
            format!("UPDATE lock_lease SET until = until - interval '{minutes} min' WHERE name <> ''");
        return server.sql(&moved).map(|_| format!("all leases end {minutes} min earlier"));
    }
    for shim in &lab.servers.shims[..count] {
        shim.set(Duration::from_secs(60 * minutes.unsigned_abs()), minutes < 0, 1.0)?;
    }
    Ok(format!("the first server says it is {:?}", lab.servers.redis(0).command(&["TIME"])?))
}

/// The clock of one server, or of as many as the majority can do without, jumps while a lock is held.
fn ahead(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let (holder, rival) = (lab.agent()?, lab.agent()?);
    let jumped = lab.servers.majority().saturating_sub(1).max(1);
    hold_by_all_votes(lab, &holder)?;
    let fault = lab.fault(format!("{jumped} server clocks jump a minute ahead"));
    fault.fired(jump(lab, jumped, 1)?);
    if rival.acquire(LOCK, How::Try)?.is_ok() {
        rival.release(LOCK)?.ok();
    }
    fault.end();
    if lab.backend == Redlock {
        lab.let_pass(lab.ttl);
        return lab.release_kept(&holder, LOCK);
    }
    lab.expect_lost(&holder, LOCK);
    holder.release(LOCK)?.ok();
    Ok(())
}

/// Takes the lock with the votes of all servers: under contention a majority is enough, and may be just that.
fn hold_by_all_votes(lab: &Lab<'_>, holder: &Agent) -> Result<()> {
    if lab.backend != Redlock {
        return holder.hold(LOCK);
    }
    let name = redis_name(&lab.prefix, LOCK, lab.servers.count())?;
    let vote = |server| {
        let held = lab.servers.redis(server).command(&["GET", &name])?.text();
        anyhow::Ok(held.trim_end_matches('+').to_owned())
    };
    eventually("a hold by the votes of all servers", PATIENCE, || {
        holder.hold(LOCK)?;
        let votes = (0..lab.servers.count()).map(vote).collect::<Result<Vec<_>>>()?;
        if votes.iter().all(|vote| *vote == votes[0]) {
            return Ok(());
        }
        holder.release(LOCK)?.ok();
        bail!("the votes are {votes:?}")
    })
}

/// A clock set back keeps the lock of a dead holder for longer on Redis, until it is right again, and no other: a
/// release frees a lock whatever the clock says.
fn back(lab: &Lab<'_>, _: &Load) -> Result<()> {
    for is_dead in [true, false] {
        let holder = lab.agent()?;
        holder.hold(LOCK)?;
        if is_dead {
            holder.kill()?;
        }
        let fault = lab.fault("a majority of server clocks jumps three minutes back");
        fault.fired(jump(lab, lab.servers.majority(), -3)?);
        if is_dead {
            jump(lab, lab.servers.majority(), 0)?;
        }
        fault.end();
        if !is_dead {
            let released = holder.release(LOCK)?;
            let text = format!("a release works under a wrong clock: {released:?}");
            lab.expect(Invariant::Progress, released.is_ok(), text);
        }
        lab.cycles("rounds after the jump", 3)?;
    }
    Ok(())
}

/// The wall clock of a holder's machine jumps to and fro: leases are not counted by it.
fn client(lab: &Lab<'_>) -> Result<()> {
    let shim = Shim::new()?;
    let environment = shim.environment().to_vec();
    // It comes first, since all clients of a local lock are in its process.
    let victim = lab.special_agent(Special { environment, ..Special::default() })?;
    let load = lab.load()?;
    for backwards in [false, true] {
        victim.hold(LOCK)?;
        let fault = lab.fault(format!("the holder's wall clock jumps an hour, backwards: {backwards}"));
        shim.set(Duration::from_secs(3600), backwards, 1.0)?;
        let variables = std::fs::read_to_string(format!("/proc/{}/environ", victim.process.pid()))?;
        ensure!(variables.contains("LD_PRELOAD="), "the process has no other clock");
        fault.fired("the process runs with LD_PRELOAD");
        lab.let_pass(lab.ttl * 3 / 2);
        fault.end();
        lab.expect(Invariant::Loss, victim.is_held(LOCK)?, "a holder is renewed under a wrong wall clock");
        lab.release_kept(&victim, LOCK)?;
    }
    lab.finish(&load)
}

/// Server clocks run as fast as the drift allows, and a holder is not renewed: its belief ends before its lease.
fn fast(lab: &Lab<'_>, _: &Load) -> Result<()> {
    for shim in &lab.servers.shims {
        shim.set(Duration::ZERO, false, 1.01)?;
    }
    for _ in 0..2 {
        let victim = lab.agent()?;
        victim.hold(LOCK)?;
        let fault = lab.fault("server clocks run 1 % fast, and a holder cannot renew");
        victim.network(&[Direction::ToServer], Behaviour::Stall);
        lab.cycles("rounds of the others", 3)?;
        fault.fired("the holder's requests are held, and the others went on");
        victim.network(&BOTH, Behaviour::Pass);
        fault.end();
        victim.release(LOCK)?.ok();
    }
    Ok(())
}
