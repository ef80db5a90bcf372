//! Clients of two versions on the same locks, as while people upgrade.

use std::mem;

use anyhow::Result;

use super::{REMOTE, Row};
use crate::{
    agent::Command,
    event::{Answer, Invariant},
    lab::{LOCK, Lab, Load, PACE, Special, Version},
};

pub(super) const ROWS: &[Row] =
    &[Row::alone(69, "clients replaced by another version, and back", REMOTE, replaced).long_leases()];

fn client_of(version: Version) -> Special {
    Special { version: Some(version), ..Special::default() }
}

/// Three clients of the earlier version contend, are replaced one after another under load, and come back so.
fn replaced(lab: &Lab<'_>) -> Result<()> {
    let mut clients = lab.load_with(|| client_of(Version::Earlier))?.agents;
    for version in [Version::Present, Version::Earlier] {
        let fault = lab.fault(format!("each client is replaced by one of {version}"));
        for client in &mut clients {
            let next = lab.special_agent(client_of(version))?;
            next.contend(LOCK, 1, PACE)?;
            let last = mem::replace(client, next);
            last.cease()?;
            last.ask(Command::Close)?.ok();
            last.process.close_input();
            last.wait_until_ended()?;
            lab.cycles("rounds with one client more of the other version", 3)?;
        }
        fault.fired(format!("{} clients have ended", clients.len()));
        fault.end();
    }
    for (holder, waiter) in [(Version::Present, Version::Earlier), (Version::Earlier, Version::Present)] {
        heard(lab, holder, waiter)?;
    }
    lab.finish(&Load::of(clients))
}

/// A holder of one version releases, and a waiter of the other is told.
fn heard(lab: &Lab<'_>, holder: Version, waiter: Version) -> Result<()> {
    let fault = lab.fault(format!("a client of {holder} holds what one of {waiter} waits for"));
    let (holding, waiting) = (lab.special_agent(client_of(holder))?, lab.special_agent(client_of(waiter))?);
    holding.hold("kept")?;
    let pending = waiting.wait_for("kept")?;
    // why: there is no event for a place in the queue of a server
    lab.let_pass(lab.ttl / 10);
    let released = holding.release("kept")?;
    // One that is not told looks again once in a lease.
    let served = pending.wait_for(lab.ttl / 2);
    let is_told = released.is_ok() && matches!(served, Ok(Ok(Answer::Acquired { .. })));
    lab.expect(Invariant::Progress, is_told, format!("the waiter is told of the release: {served:?}"));
    fault.fired(format!("it released: {released:?}"));
    fault.end();
    waiting.release("kept")?.ok();
    Ok(())
}
