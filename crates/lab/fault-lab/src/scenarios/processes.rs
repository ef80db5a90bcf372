//! Holders, their runtimes and servers that are killed, or paused and later resumed.

use anyhow::{Result, bail, ensure};
use rustix::process::Signal;
use test_cluster::{
    Behaviour,
    process::{is_running, signal},
};

use super::{ALL, ETCD_ZK, Etcd, FaultSpec, Local, OLD_ETCD, REMOTE, Redlock, Setnx, Zk};
use crate::{
    agent::{Command, WritePause},
    event::{AcquireMode, Invariant, Response},
    lab::{Agent, AgentOptions, BOTH, LOCK, Lab, Load},
};

pub(super) const FAULTS: &[FaultSpec] = &[
    FaultSpec::new(1, "holder killed", REMOTE, holder_killed).quick(REMOTE),
    FaultSpec::new(2, "holder stopped past its lease", ALL, holder_paused)
        .allow_overlap()
        .quick(&[Local, Setnx, Redlock, Etcd]),
    FaultSpec::new(3, "holder's runtime starved", ALL, runtime_starved)
        .allow_overlap()
        .quick(&[Local, Setnx, Redlock]),
    FaultSpec::new(10, "no quorum for three leases", &[Redlock, Etcd, Zk], |lab, _| {
        servers_paused(lab, lab.servers.majority())
    })
    .quick(&[Redlock, Etcd]),
    FaultSpec::new(22, "all servers stopped past the lease", REMOTE, |lab, _| {
        servers_paused(lab, lab.servers.count())
    }),
    FaultSpec::new(58, "late write between the next holder's read and its write", REMOTE, late_write)
        .allow_overlap(),
    FaultSpec::new(60, "leader stopped past the lease", ETCD_ZK, leader_paused)
        .long_ttl()
        .limitations(&[(Etcd, OLD_ETCD)]),
];

/// A holder is killed during its work, and its child process survives. The waiters must continue once its lease
/// expires.
fn holder_killed(lab: &Lab<'_>, _: &Load) -> Result<()> {
    for _ in 0..2 {
        let victim = lab.start_agent()?;
        victim.hold(LOCK)?;
        ensure!(victim.work(LOCK, WritePause::None)?, "the holder could not write to the store");
        let Ok(Response::Count(child)) = victim.call(Command::Spawn)? else {
            bail!("the holder could not start a child process")
        };
        // Kill the holder at a random phase of its renewal cycle.
        lab.sleep(lab.jittered(lab.ttl / 5));
        let fault = lab.begin_fault("SIGKILL of the holder");
        victim.kill()?;
        fault.fired(format!("process {} has exited", victim.process.pid()));
        fault.end();
        lab.wait_for_cycles("lock cycles after the holder was killed", 3)?;
        let child = u32::try_from(child)?;
        ensure!(is_running(child), "the child has exited");
        signal(child, Signal::KILL)?;
    }
    Ok(())
}

/// A holder is paused for about two TTLs between checking its guard and writing. The store must reject its write.
fn holder_paused(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let victim = lab.start_agent()?;
    victim.hold(LOCK)?;
    let fault = lab.begin_fault("SIGSTOP of the holder between its check and its write");
    let work = victim.send(Command::Work { lock: LOCK.to_owned(), pause: WritePause::Stop })?;
    victim.wait_until_paused()?;
    fault.fired(format!("process {} is in state T", victim.process.pid()));
    lab.sleep(lab.jittered(lab.ttl * 3 / 2));
    victim.resume()?;
    fault.end();
    let worked = work.wait()?;
    // With the in-process backend, all clients are paused together, so the lock is not lost.
    let is_expected = worked == Ok(Response::Accepted(lab.backend.is_local()));
    lab.expect(Invariant::Fencing, is_expected, format!("a stale write is rejected: {worked:?}"));
    expect_lost_after_pause(lab, &victim)
}

/// Expects that the first check after a pause reports the loss, unless the backend cannot lose locks.
fn expect_lost_after_pause(lab: &Lab<'_>, victim: &Agent) -> Result<()> {
    if lab.backend.is_local() {
        return lab.release_held(victim, LOCK);
    }
    lab.expect(Invariant::Loss, !victim.is_held(LOCK)?, "the first check after the pause reports the loss");
    lab.release_lost(victim, LOCK)
}

/// All threads of the holder's runtime are blocked for about two TTLs, so that it cannot renew.
fn runtime_starved(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let victim = lab.start_agent()?;
    victim.hold(LOCK)?;
    let fault = lab.begin_fault("every thread of the holder's runtime is blocked");
    let ms = lab.jittered(lab.ttl * 3 / 2).as_millis() as u64;
    let held = victim.call(Command::Starve { lock: LOCK.to_owned(), ms })?;
    fault.fired(format!("the threads slept for {ms} ms"));
    fault.end();
    let is_expected = held == Ok(Response::Held(lab.backend.is_local()));
    lab.expect(Invariant::Loss, is_expected, format!("the first check after the block is correct: {held:?}"));
    expect_lost_after_pause(lab, &victim)
}

/// Pauses `count` servers for about two TTLs, which leaves no quorum. The requests that they execute when they resume
/// must not revive a lock.
fn servers_paused(lab: &Lab<'_>, count: usize) -> Result<()> {
    let holder = lab.start_agent()?;
    let newcomer = lab.start_agent()?;
    holder.hold("kept")?;
    let first = if lab.backend.has_queue_entries() { lab.servers.leader()? } else { 0 };
    let servers: Vec<_> = (0..count).map(|number| (first + number) % lab.servers.count()).collect();
    let fault = lab.begin_fault(format!("SIGSTOP of servers {servers:?}"));
    servers.iter().try_for_each(|index| lab.servers.at(*index).pause())?;
    fault.fired("they are in state T");
    lab.expect_lost(&holder, "kept");
    lab.expect_unavailable(&newcomer.acquire("other", AcquireMode::Try)?);
    lab.sleep(lab.jittered(lab.ttl / 2));
    servers.iter().try_for_each(|index| lab.servers.at(*index).resume())?;
    fault.end();
    lab.wait_for_cycles("lock cycles after the servers resume", 3)?;
    lab.release_lost(&holder, "kept")
}

/// A write is delayed by a TTL, and arrives between the next holder's read and its write. The read must already have
/// fenced off the old token.
fn late_write(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let first = lab.start_agent()?;
    let second = lab.start_agent()?;
    let work =
        |agent: &Agent| agent.send(Command::Work { lock: "shared".to_owned(), pause: WritePause::Stop });
    first.hold("shared")?;
    let fault =
        lab.begin_fault("two holders stop between their reads and their writes, the first past its lease");
    let late = work(&first)?;
    first.wait_until_paused()?;
    second.hold("shared")?;
    let next = work(&second)?;
    second.wait_until_paused()?;
    fault.fired("both processes are in state T");
    first.resume()?;
    let late = late.wait()?;
    second.resume()?;
    let next = next.wait()?;
    fault.end();
    let holds = late == Ok(Response::Accepted(false)) && next == Ok(Response::Accepted(true));
    lab.expect(Invariant::Fencing, holds, format!("only the late write is rejected: {late:?}, {next:?}"));
    first.release("shared")?.ok();
    second.release("shared")?.ok();
    Ok(())
}

/// The leader is paused for more than a TTL. When it resumes, it considers leases expired that the other servers have
/// renewed.
fn leader_paused(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let leader = lab.servers.leader()?;
    let other = lab.servers.addresses()[(leader + 1) % lab.servers.count()];
    let holder =
        lab.start_agent_with(AgentOptions { servers: Some(vec![other]), ..AgentOptions::default() })?;
    let contender = lab.start_agent()?;
    holder.hold("kept")?;
    let fault = lab.begin_fault(format!("SIGSTOP of the leader, server {leader}"));
    lab.servers.at(leader).pause()?;
    lab.wait_for_cycles("lock cycles under the next leader", 3)?;
    fault.fired("it is in state T, and the other servers are available");
    lab.sleep(lab.ttl * 3 / 2);
    ensure!(holder.is_held("kept")?, "the holder lost its lock although its server follows the new leader");
    let pending = contender.start_acquire("kept")?;
    // The holder must not be notified if its lease is revoked.
    holder.set_network(&BOTH, Behaviour::Stall);
    lab.servers.at(leader).resume()?;
    lab.sleep(lab.ttl);
    holder.set_network(&BOTH, Behaviour::Pass);
    fault.end();
    holder.release("kept")?.ok();
    lab.expect_served(&contender, &pending, "kept", lab.recovery_timeout())
}
