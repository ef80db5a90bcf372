//! Processes that end, or stand still and go on later: holders, their runtimes, servers.

use anyhow::{Result, bail, ensure};
use rustix::process::Signal;
use test_cluster::{
    Behaviour,
    process::{is_running, signal},
};

use super::{ALL, EZ, Etcd, Local, OLD_ETCD, REMOTE, Redlock, Row, Setnx, Zk};
use crate::{
    agent::{Command, Gap},
    event::{Answer, How, Invariant},
    lab::{Agent, BOTH, LOCK, Lab, Load, Special},
};

pub(super) const ROWS: &[Row] = &[
    Row::new(1, "holder killed", REMOTE, holder).quick(REMOTE),
    Row::new(2, "holder stopped past its lease", ALL, stopped)
        .overlapping()
        .quick(&[Local, Setnx, Redlock, Etcd]),
    Row::new(3, "holder's runtime starved", ALL, starved).overlapping().quick(&[Local, Setnx, Redlock]),
    Row::new(10, "no quorum for three leases", &[Redlock, Etcd, Zk], |lab, _| {
        frozen(lab, lab.servers.majority())
    })
    .quick(&[Redlock, Etcd]),
    Row::new(22, "all servers stopped past the lease", REMOTE, |lab, _| frozen(lab, lab.servers.count())),
    Row::new(58, "late write between the next holder's read and its write", REMOTE, late_write).overlapping(),
    Row::new(60, "leader stopped past the lease", EZ, stopped_leader)
        .long_leases()
        .limits(&[(Etcd, OLD_ETCD)]),
];

/// A holder is killed while it works, and a process that it started may live on; those who wait go on once its lease is
/// over.
fn holder(lab: &Lab<'_>, _: &Load) -> Result<()> {
    for _ in 0..2 {
        let victim = lab.agent()?;
        victim.hold(LOCK)?;
        ensure!(victim.work(LOCK, Gap::None)?, "a holder can work");
        let Ok(Answer::Count(child)) = victim.ask(Command::Spawn)? else { bail!("it started no process") };
        // At any phase of its renewals.
        lab.let_pass(lab.about(lab.ttl / 5));
        let fault = lab.fault("SIGKILL of the holder");
        victim.kill()?;
        fault.fired(format!("process {} has ended", victim.process.pid()));
        fault.end();
        lab.cycles("rounds after the holder's end", 3)?;
        let child = u32::try_from(child)?;
        ensure!(is_running(child), "the child has ended");
        signal(child, Signal::KILL)?;
    }
    Ok(())
}

/// A holder is stopped between its look at the guard and its write, for two leases. Its write must be refused.
fn stopped(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let victim = lab.agent()?;
    victim.hold(LOCK)?;
    let fault = lab.fault("SIGSTOP of the holder between its look and its write");
    let work = victim.order(Command::Work { lock: LOCK.to_owned(), gap: Gap::Stop })?;
    victim.wait_until_stopped()?;
    fault.fired(format!("process {} is in state T", victim.process.pid()));
    lab.let_pass(lab.about(lab.ttl * 3 / 2));
    victim.go_on()?;
    fault.end();
    let worked = work.wait()?;
    // Nobody else runs while the one process of a local lock is stopped, so nothing is lost.
    let is_good = worked == Ok(Answer::Accepted(lab.backend.is_local()));
    lab.expect(Invariant::Fencing, is_good, format!("a write is refused if it is late: {worked:?}"));
    told_at_once(lab, &victim)
}

/// The first question after a pause tells the loss, of a lock that can be lost.
fn told_at_once(lab: &Lab<'_>, victim: &Agent) -> Result<()> {
    if lab.backend.is_local() {
        return lab.release_kept(victim, LOCK);
    }
    lab.expect(Invariant::Loss, !victim.is_held(LOCK)?, "the first question after the pause tells the loss");
    lab.release_lost(victim, LOCK)
}

/// Each thread of the holder's runtime is busy for two leases, so that nothing can be renewed.
fn starved(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let victim = lab.agent()?;
    victim.hold(LOCK)?;
    let fault = lab.fault("every thread of the holder's runtime is blocked");
    let ms = lab.about(lab.ttl * 3 / 2).as_millis() as u64;
    let held = victim.ask(Command::Starve { lock: LOCK.to_owned(), ms })?;
    fault.fired(format!("the threads slept for {ms} ms"));
    fault.end();
    let is_told = held == Ok(Answer::Held(lab.backend.is_local()));
    lab.expect(Invariant::Loss, is_told, format!("the first question after the block is answered {held:?}"));
    told_at_once(lab, &victim)
}

/// So many servers stand still for two leases that the others are not enough; what they do when they go on must not
/// revive a hold.
fn frozen(lab: &Lab<'_>, count: usize) -> Result<()> {
    let (holder, late) = (lab.agent()?, lab.agent()?);
    holder.hold("kept")?;
    let first = if lab.backend.has_entries() { lab.servers.leader()? } else { 0 };
    let servers: Vec<_> = (0..count).map(|number| (first + number) % lab.servers.count()).collect();
    let fault = lab.fault(format!("SIGSTOP of servers {servers:?}"));
    servers.iter().try_for_each(|index| lab.servers.at(*index).pause())?;
    fault.fired("they are in state T");
    lab.expect_lost(&holder, "kept");
    lab.expect_unavailable(&late.acquire("other", How::Try)?);
    lab.let_pass(lab.about(lab.ttl / 2));
    servers.iter().try_for_each(|index| lab.servers.at(*index).resume())?;
    fault.end();
    lab.cycles("rounds when the servers go on", 3)?;
    lab.release_lost(&holder, "kept")
}

/// A write that is late by a lease arrives after the next holder has read, and before it writes: the read must have
/// shut the old token out.
fn late_write(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let (first, second) = (lab.agent()?, lab.agent()?);
    let work = |agent: &Agent| agent.order(Command::Work { lock: "shared".to_owned(), gap: Gap::Stop });
    first.hold("shared")?;
    let fault = lab.fault("two holders stop between their reads and their writes, the first past its lease");
    let late = work(&first)?;
    first.wait_until_stopped()?;
    second.hold("shared")?;
    let next = work(&second)?;
    second.wait_until_stopped()?;
    fault.fired("both processes are in state T");
    first.go_on()?;
    let late = late.wait()?;
    second.go_on()?;
    let next = next.wait()?;
    fault.end();
    let holds = late == Ok(Answer::Accepted(false)) && next == Ok(Answer::Accepted(true));
    lab.expect(Invariant::Fencing, holds, format!("the late write alone is refused: {late:?}, {next:?}"));
    first.release("shared")?.ok();
    second.release("shared")?.ok();
    Ok(())
}

/// The leader stands still for more than a lease. When it goes on, the others have renewed what it takes for ended.
fn stopped_leader(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let leader = lab.servers.leader()?;
    let other = lab.servers.addresses()[(leader + 1) % lab.servers.count()];
    let holder = lab.special_agent(Special { servers: Some(vec![other]), ..Special::default() })?;
    let rival = lab.agent()?;
    holder.hold("kept")?;
    let fault = lab.fault(format!("SIGSTOP of server {leader}, which leads"));
    lab.servers.at(leader).pause()?;
    lab.cycles("rounds under the next leader", 3)?;
    fault.fired("it is in state T, and the others serve");
    lab.let_pass(lab.ttl * 3 / 2);
    ensure!(holder.is_held("kept")?, "a holder whose server follows another leader loses nothing");
    let waiting = rival.wait_for("kept")?;
    // It shall not hear of an end of its lease.
    holder.network(&BOTH, Behaviour::Stall);
    lab.servers.at(leader).resume()?;
    lab.let_pass(lab.ttl);
    holder.network(&BOTH, Behaviour::Pass);
    fault.end();
    holder.release("kept")?.ok();
    lab.expect_served(&rival, &waiting, "kept", lab.recovery())
}
