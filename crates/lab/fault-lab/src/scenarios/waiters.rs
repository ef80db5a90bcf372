//! What befalls those who wait.

use std::time::Duration;

use anyhow::{Result, ensure};
use test_cluster::{Behaviour, Direction};

use super::{ALL, Local, REMOTE, Row, network::held_back};
use crate::{
    agent::Pace,
    event::{How, Invariant},
    lab::{BOTH, Lab, Load, PACE},
};

pub(super) const ROWS: &[Row] = &[
    Row::new(28, "a thousand waiters", ALL, crowd).quick(&[Local]),
    Row::new(50, "a stream of notices falls silent for good", REMOTE, silence),
    Row::new(56, "waiter cut off past its lease", REMOTE, cut_off),
    Row::alone(59, "released while another begins to wait", REMOTE, begins),
];

/// Lets the queue of a server have its next place; there is no event for that.
const MOMENT: Duration = Duration::from_millis(100);

/// A thousand tasks wait for one lock. A herd would cost each release as many requests as there are waiters.
fn crowd(lab: &Lab<'_>, _: &Load) -> Result<()> {
    const WAITERS: usize = 1_000;
    let fault = lab.fault(format!("{WAITERS} tasks wait for one lock"));
    let (crowd, from) = (lab.agent()?, lab.history.len());
    crowd.contend("crowd", WAITERS, Pace { how: How::Wait, hold: 0, jitter: 0, rest: 0, rounds: 1 })?;
    lab.history.wait_for_cycles("each of the crowd", from, WAITERS, Duration::from_secs(60))?;
    let sent: u64 = crowd.process.proxies.iter().map(|proxy| proxy.requests()).sum();
    fault.fired(format!("{WAITERS} were served, with {sent} requests"));
    let most = (WAITERS * 40 * lab.servers.count().max(1)) as u64;
    lab.expect(Invariant::Order, sent < most, format!("no herd: {sent} messages for {WAITERS} waiters"));
    fault.end();
    Ok(())
}

/// What was subscribed to or watched tells nothing any more, and its connection looks open.
fn silence(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let (waiter, holder) = (lab.agent()?, lab.agent()?);
    holder.hold("other")?;
    let waiting = waiter.wait_for("other")?;
    lab.let_pass(MOMENT * 2);
    let fault = lab.fault("the waiter's connections fall silent for good");
    let silenced: usize = waiter.process.proxies.iter().map(|proxy| proxy.blackhole_responses()).sum();
    ensure!(silenced > 0, "there is no connection");
    fault.fired(format!("{silenced} connections tell nothing any more"));
    fault.end();
    lab.release_kept(&holder, "other")?;
    lab.expect_served(&waiter, &waiting, "other", lab.recovery() + lab.ttl * 2)?;
    lab.expect_free("other")?;
    // The connections that are silent would hold the end up.
    waiter.reset();
    Ok(())
}

/// A waiter is cut off for two leases, so that its place is gone, and comes back while others hold and wait.
fn cut_off(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let (holder, waiter, next) = (lab.agent()?, lab.agent()?, lab.agent()?);
    holder.hold("other")?;
    let waiting = waiter.wait_for("other")?;
    lab.let_pass(MOMENT);
    let behind = next.wait_for("other")?;
    lab.let_pass(MOMENT);
    let fault = lab.fault("a waiter's network stalls both ways for two leases");
    let before = waiter.bytes(&[Direction::ToServer]);
    waiter.network(&BOTH, Behaviour::Stall);
    lab.let_pass(lab.ttl * 2);
    fault.fired(held_back(&waiter, before, &[Direction::ToServer])?);
    // It moves on while the waiter is away: the next is served, and holds.
    holder.release("other")?.ok();
    let served = behind.wait()?;
    lab.expect(Invariant::Progress, served.is_ok(), format!("the next in line is served: {served:?}"));
    waiter.network(&BOTH, Behaviour::Pass);
    fault.end();
    lab.let_pass(lab.ttl);
    lab.release_kept(&next, "other")?;
    lab.expect_served(&waiter, &waiting, "other", lab.recovery() * 2)
}

/// A holder releases at one phase after another of what a waiter does to begin to wait, of which each step takes long.
fn begins(lab: &Lab<'_>) -> Result<()> {
    const SLOW: Duration = Duration::from_millis(30);
    const PHASES: u32 = 12;
    // Those who only try miss no news: this is about the one waiter.
    let load = lab.load_of(3, Pace { how: How::Try, ..PACE })?;
    let (holder, waiter) = (lab.agent()?, lab.agent()?);
    for phase in 0..PHASES {
        holder.hold("other")?;
        let fault = lab.fault("each reply to the waiter is late, and the holder releases meanwhile");
        waiter.network(&[Direction::ToClient], Behaviour::Delay(SLOW));
        let waiting = waiter.wait_for("other")?;
        lab.let_pass(SLOW / 2 * phase);
        lab.release_kept(&holder, "other")?;
        fault.fired(format!("it released {:?} after the waiter had begun", SLOW / 2 * phase));
        waiter.network(&[Direction::ToClient], Behaviour::Pass);
        fault.end();
        let heard = waiting.wait_for(lab.recovery());
        lab.expect(Invariant::Progress, heard.is_ok(), format!("the waiter hears of a release: {heard:?}"));
        if heard.is_err() {
            break;
        }
        ensure!(heard?.is_ok() && waiter.release("other")?.is_ok(), "the waiter can wait and release");
    }
    lab.finish(&load)
}
