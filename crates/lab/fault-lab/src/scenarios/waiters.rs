//! Faults that affect waiters.

use std::time::Duration;

use anyhow::{Result, ensure};
use test_cluster::{Behaviour, Direction};

use super::{ALL, FaultSpec, Local, REMOTE, network::wait_for_blocked_traffic};
use crate::{
    agent::Pace,
    event::{AcquireMode, Invariant},
    lab::{BOTH, Lab, Load, PACE},
};

pub(super) const FAULTS: &[FaultSpec] = &[
    FaultSpec::new(28, "a thousand waiters", ALL, many_waiters).quick(&[Local]),
    FaultSpec::new(50, "notifications stop permanently", REMOTE, notifications_stop),
    FaultSpec::new(56, "waiter partitioned past its lease", REMOTE, waiter_partitioned),
    FaultSpec::custom(59, "release while another client starts to wait", REMOTE, release_races_with_wait),
];

/// The time that a waiter is given to join the server's queue, because no event shows that it has.
const ENQUEUE_TIME: Duration = Duration::from_millis(100);

/// A thousand tasks wait for one lock. With a thundering herd, every release would cause one request per waiter.
fn many_waiters(lab: &Lab<'_>, _: &Load) -> Result<()> {
    const WAITERS: usize = 1_000;
    let fault = lab.begin_fault(format!("{WAITERS} tasks wait for one lock"));
    let client = lab.start_agent()?;
    let from = lab.history.len();
    client.contend(
        "crowd",
        WAITERS,
        Pace { mode: AcquireMode::Wait, hold: 0, jitter: 0, rest: 0, rounds: 1 },
    )?;
    lab.history.wait_for_cycles("all waiters to get the lock", from, WAITERS, Duration::from_secs(60))?;
    let sent: u64 = client.process.proxies.iter().map(|proxy| proxy.requests()).sum();
    fault.fired(format!("{WAITERS} were served, with {sent} requests"));
    let max_requests = (WAITERS * 40 * lab.servers.count().max(1)) as u64;
    lab.expect(
        Invariant::Order,
        sent < max_requests,
        format!("there is no thundering herd: {sent} messages for {WAITERS} waiters"),
    );
    fault.end();
    Ok(())
}

/// A waiter's subscription or watch stops delivering notifications, although its connection appears to be open.
fn notifications_stop(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let waiter = lab.start_agent()?;
    let holder = lab.start_agent()?;
    holder.hold("other")?;
    let pending = waiter.start_acquire("other")?;
    lab.sleep(ENQUEUE_TIME * 2);
    let fault = lab.begin_fault("the waiter's connections become permanently unresponsive");
    let blackholed: usize = waiter.process.proxies.iter().map(|proxy| proxy.blackhole_responses()).sum();
    ensure!(blackholed > 0, "there is no connection");
    fault.fired(format!("{blackholed} connections drop all responses"));
    fault.end();
    lab.release_held(&holder, "other")?;
    lab.expect_served(&waiter, &pending, "other", lab.recovery_timeout() + lab.ttl * 2)?;
    lab.expect_free("other")?;
    // The unresponsive connections would delay the final checks.
    waiter.reset();
    Ok(())
}

/// A waiter is partitioned for two TTLs, so that it loses its queue position. It reconnects while another client holds
/// the lock.
fn waiter_partitioned(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let holder = lab.start_agent()?;
    let waiter = lab.start_agent()?;
    let next = lab.start_agent()?;
    holder.hold("other")?;
    let pending = waiter.start_acquire("other")?;
    lab.sleep(ENQUEUE_TIME);
    let next_pending = next.start_acquire("other")?;
    lab.sleep(ENQUEUE_TIME);
    let fault = lab.begin_fault("a waiter's network stalls both ways for two leases");
    let before = waiter.bytes(&[Direction::ToServer]);
    waiter.set_network(&BOTH, Behaviour::Stall);
    lab.sleep(lab.ttl * 2);
    fault.fired(wait_for_blocked_traffic(&waiter, before, &[Direction::ToServer])?);
    // The queue advances during the partition, and the next waiter acquires the lock.
    holder.release("other")?.ok();
    let served = next_pending.wait()?;
    lab.expect(Invariant::Progress, served.is_ok(), format!("the next waiter gets the lock: {served:?}"));
    waiter.set_network(&BOTH, Behaviour::Pass);
    fault.end();
    lab.sleep(lab.ttl);
    lab.release_held(&next, "other")?;
    lab.expect_served(&waiter, &pending, "other", lab.recovery_timeout() * 2)
}

/// Slows down the steps with which a client starts to wait, and releases the lock at each point in that sequence.
fn release_races_with_wait(lab: &Lab<'_>) -> Result<()> {
    const DELAY: Duration = Duration::from_millis(30);
    const PHASES: u32 = 12;
    // The load only uses `try_lock`, so it cannot miss a notification. Only the one waiter is under test.
    let load = lab.load_of(3, Pace { mode: AcquireMode::Try, ..PACE })?;
    let holder = lab.start_agent()?;
    let waiter = lab.start_agent()?;
    for phase in 0..PHASES {
        holder.hold("other")?;
        let fault = lab.begin_fault("each reply to the waiter is late, and the holder releases meanwhile");
        waiter.set_network(&[Direction::ToClient], Behaviour::Delay(DELAY));
        let pending = waiter.start_acquire("other")?;
        lab.sleep(DELAY / 2 * phase);
        lab.release_held(&holder, "other")?;
        fault.fired(format!("it released {:?} after the waiter had begun", DELAY / 2 * phase));
        waiter.set_network(&[Direction::ToClient], Behaviour::Pass);
        fault.end();
        let outcome = pending.wait_for(lab.recovery_timeout());
        lab.expect(
            Invariant::Progress,
            outcome.is_ok(),
            format!("the waiter detects the release: {outcome:?}"),
        );
        if outcome.is_err() {
            break;
        }
        ensure!(
            outcome?.is_ok() && waiter.release("other")?.is_ok(),
            "the waiter could not acquire and release"
        );
    }
    lab.finish(&load)
}
