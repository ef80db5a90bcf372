//! Clients of two versions share the same locks, as they do during a rolling upgrade.

use std::mem;

use anyhow::Result;

use super::{FaultSpec, REMOTE};
use crate::{
    agent::Command,
    event::{Invariant, Response},
    lab::{AgentOptions, LOCK, Lab, Load, PACE, Version},
};

pub(super) const FAULTS: &[FaultSpec] =
    &[FaultSpec::custom(69, "clients replaced by another version, and back", REMOTE, rolling_upgrade)
        .long_ttl()];

fn client_of(version: Version) -> AgentOptions {
    AgentOptions { version: Some(version), ..AgentOptions::default() }
}

/// Three contending clients of the last release are upgraded one at a time under load, and then rolled back.
fn rolling_upgrade(lab: &Lab<'_>) -> Result<()> {
    let mut clients = lab.load_with(|| client_of(Version::Released))?.agents;
    for version in [Version::Current, Version::Released] {
        let fault = lab.begin_fault(format!("each client is replaced by one of {version}"));
        for client in &mut clients {
            let next = lab.start_agent_with(client_of(version))?;
            next.contend(LOCK, 1, PACE)?;
            let previous = mem::replace(client, next);
            previous.stop_workload()?;
            previous.call(Command::Close)?.ok();
            previous.process.close_input();
            previous.wait_for_exit()?;
            lab.wait_for_cycles("lock cycles after replacing a client", 3)?;
        }
        fault.fired(format!("{} clients have exited", clients.len()));
        fault.end();
    }
    for (holder, waiter) in [(Version::Current, Version::Released), (Version::Released, Version::Current)] {
        handoff_between_versions(lab, holder, waiter)?;
    }
    lab.finish(&Load::new(clients))
}

/// A holder of one version releases the lock, and a waiter of the other version must be notified.
fn handoff_between_versions(lab: &Lab<'_>, holder: Version, waiter: Version) -> Result<()> {
    let fault =
        lab.begin_fault(format!("a client of {holder} holds a lock that a client of {waiter} waits for"));
    let holder_agent = lab.start_agent_with(client_of(holder))?;
    let waiter_agent = lab.start_agent_with(client_of(waiter))?;
    holder_agent.hold("kept")?;
    let pending = waiter_agent.start_acquire("kept")?;
    // why: no event shows that the waiter has joined the server's queue
    lab.sleep(lab.ttl / 10);
    let released = holder_agent.release("kept")?;
    // A waiter that isn't notified only polls once per TTL.
    let served = pending.wait_for(lab.ttl / 2);
    let is_notified = released.is_ok() && matches!(served, Ok(Ok(Response::Acquired { .. })));
    lab.expect(
        Invariant::Progress,
        is_notified,
        format!("the waiter is notified of the release: {served:?}"),
    );
    fault.fired(format!("it released: {released:?}"));
    fault.end();
    waiter_agent.release("kept")?.ok();
    Ok(())
}
